// Builds DOM elements. Strings always become text nodes, so there is no way to inject HTML. `patch` updates the
// document to match a newly rendered tree, and preserves focus, the selection, scroll positions, open details and typed input.

const SVG = new Set(["svg", "path", "g", "line", "circle", "rect"]);
const EVENTS = ["onclick", "oninput", "onchange", "onsubmit", "onkeydown", "ontoggle", "onpointermove", "onpointerleave"];
const CONTROLLED = ["value", "checked", "indeterminate"];

/** Creates an element, as in h("p.quiet", { title: "…" }, "text", h("b", "more")). The properties are optional. */
export function h(what, ...children) {
	const [tag, ...classes] = what.split("."),
		first = children[0];
	const props = first && Object.getPrototypeOf(first) === Object.prototype ? children.shift() : {};
	const node = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
	if (tag === "button") node.type = "button"; // A submit button must set its type explicitly.
	if (classes.length) node.setAttribute("class", classes.join(" "));
	for (const [name, value] of Object.entries(props)) {
		if (value == null || value === false) continue;
		if (name.startsWith("on"))
			node[name] = event => void value(event); // Returning false would prevent the default action.
		else if (name === "style") for (const [key, v] of Object.entries(value)) node.style.setProperty(key, v);
		else if (CONTROLLED.includes(name)) (node.given ??= {})[name] = value;
		else node.setAttribute({ key: "data-key", label: "aria-label" }[name] ?? name, value === true ? "" : value);
	}
	node.append(...children.flat(Infinity).filter(child => child != null && child !== false && child !== "").map(withoutPieces));
	for (const name in node.given) node[name] = node.given[name]; // a select needs its options first
	return node;
}

// An error's text that a codec has encoded, unless it is in the condition of a command; see encoded_texts.py.
const ENCODED = /((?:=|LIKE) '(?:[^']|'')*')|<encoded(?: ([\w.]{1,200}))?:(?:[A-Za-z0-9+/=]*><encoded:)*[A-Za-z0-9+/=]*>?/g;
function withoutPieces(child) {
	if (typeof child !== "string" || !child.includes("<encoded")) return child;
	return child.replace(ENCODED, (_, sql, name) => sql ?? `${name ? `${name}: ` : ""}(message encoded by a codec)`);
}

// The node in which the selection starts. Asking for it at each move would make the browser lay out the page each time.
let selected = null;
document.addEventListener("selectionchange", () => (selected = getSelection().isCollapsed ? null : getSelection().anchorNode));

/** Returns a deep copy with the same listeners and values. `patch` takes its new tree apart, so content that is drawn again needs one. */
export function copyOf(node) {
	const copy = node.cloneNode();
	for (const child of node.childNodes) copy.append(copyOf(child));
	for (const name of EVENTS) if (node[name]) copy[name] = node[name];
	if (node.given) Object.assign(copy, node.given, { given: node.given });
	return copy;
}

const key = node => node.dataset?.key;

export function patch(old, now) {
	if (old.nodeName !== now.nodeName || key(old) !== key(now)) {
		old.replaceWith(now);
		return now;
	}
	if (old.nodeType === Node.TEXT_NODE) {
		if (old.data !== now.data) retype(old, now.data);
		return old;
	}
	for (const { name } of [...old.attributes]) {
		if (!now.hasAttribute(name) && name !== "open" && name !== "style") old.removeAttribute(name);
	}
	for (const { name, value } of now.attributes) {
		if (name !== "style" && name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
	}
	if (old.style.cssText !== now.style.cssText) old.style.cssText = now.style.cssText;
	for (const name of EVENTS) if (old[name] !== now[name]) old[name] = now[name];
	if (now.dataset.own == null) children(old, now);
	for (const name of CONTROLLED) {
		const value = now.given?.[name];
		if (value !== old.given?.[name]) old[name] = value ?? (name === "value" ? "" : false);
	}
	old.given = now.given;
	return old;
}

/** Replaces only the part of a text that has changed, such as an age, so that a selection in the rest stays. */
function retype(node, text) {
	const shared = Math.min(node.length, text.length),
		before = node.data;
	let start = 0,
		end = 0;
	while (start < shared && before[start] === text[start]) start++;
	while (start + end < shared && before.at(-1 - end) === text.at(-1 - end)) end++;
	node.replaceData(start, before.length - start - end, text.slice(start, text.length - end));
}

/** Moves a node in front of a sibling. The browser takes the focus and the selection away from it, so they are restored. */
function move(node, before) {
	const focused = document.activeElement,
		selection = getSelection();
	const ends = node.contains(selected) && selection.anchorNode && [selection.anchorNode, selection.anchorOffset, selection.focusNode, selection.focusOffset];
	node.parentNode.insertBefore(node, before);
	if (node.contains(focused)) focused.focus({ preventScroll: true });
	if (ends) selection.setBaseAndExtent(...ends);
}

function children(old, now) {
	const keyed = new Map();
	for (const child of old.childNodes) if (key(child)) keyed.set(key(child), child);
	let at = old.firstChild;
	for (const child of [...now.childNodes]) {
		const known = key(child) ? keyed.get(key(child)) : at && !key(at) ? at : null;
		if (!known) {
			old.insertBefore(child, at);
			continue;
		}
		keyed.delete(key(child)); // A second child with this key needs a node of its own.
		if (known === at) at = at.nextSibling;
		else move(known, at);
		patch(known, child);
	}
	while (at) {
		const next = at.nextSibling;
		at.remove();
		at = next;
	}
}
