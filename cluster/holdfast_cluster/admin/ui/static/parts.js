// Components that all pages share.
import { h } from "./dom.js";
import { NAMESPACE, namespaceOf, pageUrl } from "./api.js";
import { duration, moment, since } from "./format.js";

// Icons of 16 x 16 with a stroke of 1.5. Each state has its own shape, so that colour is never the only cue.
const SHAPES = {
	running: "M8 2.5a5.5 5.5 0 1 1-5.5 5.5M8 5.5v2.7l1.8 1.3",
	ready: "M5 3.5l7 4.5-7 4.5z",
	pending: "M3 4.5h10M3 8h10M3 11.5h6",
	suspended: "M4.5 2.5h7M4.5 13.5h7M5.5 2.5c0 3 5 4 5 5.5s-5 2.5-5 5.5M10.5 2.5c0 3-5 4-5 5.5s5 2.5 5 5.5",
	scheduled: "M2.5 4h11v9.5h-11zM2.5 7h11M5.5 2.5v2M10.5 2.5v2",
	"backing-off": "M13 8a5 5 0 1 1-1.5-3.6M13 2.5v2.8h-2.8",
	paused: "M5.5 3.5v9M10.5 3.5v9",
	completed: "M3 8.5l3.3 3.3L13 4.8",
	failed: "M4 4l8 8M12 4l-8 8",
	warning: "M8 2.5L14 13.5H2zM8 6.5v3.5M8 11.8v.2",
	step: "M3.5 3.5h9v9h-9z",
	call: "M3 8h9.5M9 4.5L12.5 8 9 11.5",
	sleep: "M12.5 9.8A5.2 5.2 0 1 1 6.5 3.3a4.3 4.3 0 0 0 6 6.5z",
	state: "M3 4.5c0-2.5 10-2.5 10 0v7c0 2.5-10 2.5-10 0zM3 4.5c0 2.5 10 2.5 10 0",
	fold: "M6 3.5L10.5 8 6 12.5",
	copy: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
	home: "M2.5 7.5L8 3l5.5 4.5v6h-11z",
	invocations: "M2.5 4h7M5.5 8h8M3.5 12h5",
	services: "M3 3h4v4H3zM9 3h4v4H9zM3 9h4v4H3zM9 9h4v4H9z",
	objects: "M8 2.5l5.5 3v5L8 13.5l-5.5-3v-5zM2.5 5.5L8 8.5l5.5-3M8 8.5v5",
	cluster: "M8 2.5v4M8 6.5l-4.5 4M8 6.5l4.5 4M8 2.5h.01M3.5 12h.01M12.5 12h.01",
	deployments: "M2.5 3h11v4h-11zM2.5 9h11v4h-11zM5 5h.01M5 11h.01",
	limits: "M2.5 12a5.5 5.5 0 1 1 11 0M8 11.5l2.5-4",
	sources: "M2 8h7M6.5 5L9.5 8l-3 3M10 3h3.5v10H10",
	backup: "M2.5 3h11v3h-11zM3.5 6v7h9V6M6.5 8.5h3",
	jobs: "M2.5 4l1.2 1.2L6 3M8.5 4.2h5M2.5 8.5l1.2 1.2L6 7.5M8.5 8.7h5M8.5 13h5M3.5 13h1",
	events: "M9 2.5L4 9h3.5L7 13.5 12 7H8.5z",
	audit: "M4 2.5h6l2.5 2.5v8.5H4zM6.3 7.5h4M6.3 10.5h4",
	manual: "M8 4v9.5M8 4C7 3 4.5 2.7 2.5 3v9.5c2-.3 4.5 0 5.5 1 1-1 3.5-1.3 5.5-1V3C11.5 2.7 9 3 8 4",
	sql: "M3 4.5L6.5 8 3 11.5M8 12h5",
	search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M10.3 10.3L13.5 13.5"
};

export const icon = (name, extra = "") => h("svg", { class: `icon ${extra}`, viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: SHAPES[name] }));

export const STATES = ["paused", "backing-off", "failed", "running", "ready", "pending", "suspended", "scheduled", "succeeded", "completed"];
export const UNFINISHED_FILTER = "status=running,ready,pending,suspended,backing-off,paused,scheduled";
export const stateOf = row => (row.completion_result === "failure" ? "failed" : row.status);
const look = name => (name === "succeeded" ? "completed" : name);
export const state = (name, word = name.replace("-", " ")) => h("span", { class: `state ${look(name)}` }, icon(look(name)), word && h("span", word));
/** Renders an invocation's state, with the word for a person's decision if that has ended or paused it. */
export const stateInDetail = row => state(stateOf(row), ["cancelled", "killed", "held"].includes(row.detailed_status) ? row.detailed_status : undefined);

export const url = encodeURIComponent;
export const link = (to, props, ...children) => h("a", { href: pageUrl(to), ...props }, ...children);
export const toInvocation = (id, ...children) => link(`invocations/${url(id)}`, {}, ...children);
/** Links to an invocation by its target and the end of its id. A key in a scope is shown as @scope/key. */
export const toReference = ({ id, service, key, handler }) =>
	toInvocation(id, [service, key?.replace("\x1f", "@").replace("\x1f", "/"), handler].filter(Boolean).join("/"), quiet(` …${id.slice(-8)}`));
const dated = time => ({ datetime: new Date(time).toISOString(), title: moment(time) });
export const ago = iso => h("time", dated(iso), since(iso) < 60_000 ? `${Math.max(0, Math.floor(since(iso) / 1000))} s` : duration(since(iso)));
export const until = iso => {
	const left = -since(iso);
	return h("time", dated(iso), left > 0 ? `in ${duration(left)}` : "now");
};
const JUST_NOW_MS = 5000;
const relative = iso => (since(iso) > JUST_NOW_MS ? h("span", ago(iso), " ago") : until(iso));
const lasting = iso => (since(iso) < 0 ? h("time", dated(iso), `for another ${duration(-since(iso))}`) : h("span", "until ", relative(iso)));

/** Renders service/key/handler, with the handler in bold. CSS truncates a long key. */
export function target(row) {
	const key = row.target_service_key;
	return h("span.target", { title: row.target }, h("span", row.target_service_name, "/"), key != null && h("span.key", key), key != null && "/", h("b", row.target_handler_name));
}

/** Returns the path of an object's page. It contains the stored key, which includes the scope if there is one. */
export const toObject = (service, key, scope) => `objects/${url(service)}/${url(scope ? `\x1f${scope}\x1f${key}` : key)}`;

/** Copies a text without `navigator.clipboard`, which pages without TLS lack. Returns whether that worked. */
function copyByEvent(text) {
	const fill = event => (event.clipboardData.setData("text/plain", text), event.preventDefault());
	document.addEventListener("copy", fill);
	const isCopied = document.execCommand("copy");
	document.removeEventListener("copy", fill);
	return isCopied;
}

/** Copies a text. If the browser refuses, the element that shows it stays selected. */
async function toClipboard(text, element) {
	try {
		await navigator.clipboard.writeText(text);
	} catch {
		getSelection().selectAllChildren(element);
		if (!copyByEvent(text)) return toast("The browser does not allow copying. The text is selected, so copy it yourself.");
	}
	toast("Copied");
}

export function copy(given, label) {
	const text = withAddress(given);
	return h("button.copy", { title: "Copy", key: `copy ${text}`, onclick: event => toClipboard(text, event.currentTarget) }, h("code", label ?? text), icon("copy"));
}

function commandBlock(given) {
	const text = withAddress(given);
	return h("div.command", h("pre", text), h("button", { onclick: event => toClipboard(text, event.currentTarget.previousSibling) }, icon("copy"), "Copy"));
}

/** Renders a command within a sentence, followed by a button that copies it. */
export function inlineCommand(given) {
	const text = withAddress(given),
		label = "Copy the command";
	return [h("code", text), h("button.copy.beside", { title: label, label, onclick: event => toClipboard(text, event.currentTarget.previousSibling) }, icon("copy"))];
}

// A command in backticks. A name in the shell's quotes may contain backticks.
const COMMAND = /`(holdfast (?:[^`'"]|'[^']*'|"[^"]*")+)`/;
const COMMAND_AND_PUNCTUATION = new RegExp(`${COMMAND.source}[,;.:]?`);

/** Like `richText`, with a button that copies each command. Don't pass an app's error, whose commands would look like advice. */
export const advice = text => text.split(COMMAND).flatMap((piece, n) => (n % 2 ? inlineCommand(piece) : richText(piece)));

/** Renders a remedy, with each command in a block of its own. Don't pass an app's error, whose commands would look like advice. */
export const adviceWithCommands = text =>
	text
		.replace(/^[a-z]/, letter => letter.toUpperCase())
		.split(COMMAND_AND_PUNCTUATION)
		.map((piece, n) => (n % 2 ? commandBlock(piece) : piece.trim() && h("p", richText(piece.trim(), false))));

const CLUSTER_COMMAND = /^holdfast (cluster|backup|nodes|partitions|top|log|login|restore|server|namespaces (list|quota|delete))\b/;

/** Adds --address to a command if this node does not listen on the command line's default address, and --namespace if it acts in one. */
export function withAddress(text) {
	if (!/^holdfast (?!dev|token)/.test(text)) return text;
	const needsNamespace = NAMESPACE && !text.includes(" --namespace ") && !CLUSTER_COMMAND.test(text);
	return [text, permits.address && `--address ${permits.address}`, needsNamespace && `--namespace ${NAMESPACE}`].filter(Boolean).join(" ");
}

/** Renders a message from the node, with `commands` as code, ids as links, and times as "in 42 s", "for another 42 s" or "42 s ago". */
export function richText(text, links = true) {
	return text.split(/(`[^`]+`|\w*inv_\w+|\w*sign_[\w-]+|(?:at |until )?\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d+ UTC)/).map((piece, n) => {
		if (n % 2 === 0) return piece;
		if (piece[0] === "`") return h("code", withAddress(piece.slice(1, -1)));
		if (piece.endsWith("UTC")) {
			const iso = piece.replace(/^\D+/, "").replace(" UTC", "Z").replace(" ", "T");
			return piece.startsWith("until") ? lasting(iso) : relative(iso);
		}
		const cut = `…${piece.slice(-8)}`;
		return links && piece.startsWith("inv_") ? toInvocation(piece, cut) : h("code", { title: piece }, cut);
	});
}

export const head = (title, ...more) => h("header.head", h("h1", title), ...more);
export const quiet = (...text) => h("span.quiet", ...text);
export const part = (title, ...content) => h("section", { label: title }, h("h2", title), ...content);
export const empty = (title, ...more) => h("div.empty", h("strong", title), h("p", ...more));

export const incomplete = ({ missing }) => missing && h("p.note", icon("warning"), `Results are incomplete. No leader for partition ${missing}`);

/** Renders [term, ...description] pairs as a definition list, skipping falsy pairs. */
export const facts = pairs =>
	h(
		"dl.facts",
		pairs.map(pair => pair && h("div", h("dt", pair[0]), h("dd", pair.slice(1))))
	);

export const filters = (...fields) => h("form.filters", { role: "search", onsubmit: event => event.preventDefault() }, ...fields);

/** Renders a group of toggle buttons. Each option is [value, ...label]. */
export const choice = (label, options, isChosen, choose) =>
	h(
		"div.chips",
		{ role: "group", label },
		options.map(([value, ...words]) => h("button.chip", { key: value, "aria-pressed": String(isChosen(value)), onclick: () => choose(value) }, ...words))
	);

const PHONE_COLUMNS_MAX = 4; // On a phone, a wider table shows each row as a block of titled cells.

/** Renders a table of [key, ...cells] rows. The prefix "#" marks a numeric column's name; "=" is an optional prefix for any other. */
export function grid(names, rows) {
	const kinds = names.map(name => ({ "#": "n", "=": " " })[name[0]]);
	const titles = names.map((name, n) => (kinds[n] ? name.slice(1) : name));
	return h(
		"div.scroll",
		h(
			names.length > PHONE_COLUMNS_MAX ? "table.plain.stacked" : "table.plain",
			h(
				"thead",
				h(
					"tr",
					titles.map((title, n) => h("th", { class: kinds[n] }, title))
				)
			),
			h(
				"tbody",
				rows.map(([key, ...cells]) =>
					h(
						"tr",
						{ key },
						cells.map((cell, n) => h("td", { class: kinds[n], "data-title": titles[n] || null }, cell))
					)
				)
			)
		)
	);
}

/** Returns whether an attribute is the SDK's list of open questions, which pages show as their texts. */
export const listsQuestions = tag => tag.startsWith("holdfast.questions=");

/** Renders an invocation's attributes, each as a link to the invocations that share it. */
export const tags = row => row.attributes.filter(tag => !listsQuestions(tag)).map(tag => link(`invocations?target=${url(tag)}`, { class: "tag" }, tag));

export function toast(text) {
	const box = document.getElementById("toast");
	box.textContent = text;
	clearTimeout(box.timer);
	box.timer = setTimeout(() => (box.textContent = ""), 3500 + 30 * text.length);
}

/** The permissions of the current token. A node without tokens allows everything. */
export const permits = {};
/** Returns whether the grants that give `right` cover `service`. Without a service, any will do. */
const reaches = (right, service) => !service || (permits.servicesOf?.[right]?.some(one => (one.endsWith("*") ? service.startsWith(one.slice(0, -1)) : service === one)) ?? true);
/** Returns whether the token has `permission`, which is call, read, operate or administer, for `service` or else for any. */
export const may = (permission, service) => !permits.known || (!!permits[permission] && reaches(permission, service));
/** Returns whether the token may see the inputs, results, state, logs and streams of `service`, or else of any. */
export const seesPayloads = service => permits.payloads !== false && reaches("payloads", service);
export const hiddenPayloads = what => h("p.quiet", `${what} hidden for this token.`);
/** Returns whether the token is for all services, which actions and pages that concern the whole cluster require. */
export const coversCluster = () => permits.cluster !== false;
/** Returns whether the token covers all services of its namespace. */
export const coversNamespace = () => !permits.services;
/** Returns the name of the pages' namespace. */
export const currentNamespace = () => NAMESPACE ?? permits.namespaces?.[0] ?? "default";
/** Resolves to the namespace of an id if that is another one which the token may see, or else to null. */
export async function otherNamespaceOf(id) {
	const found = permits.namespaces?.length > 1 ? await namespaceOf(id, permits.namespaces[0]) : null;
	return found === currentNamespace() ? null : found;
}
