// Shows an invocation's input or result. The whole value is loaded on request, and only its unfolded parts are rendered.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number, pretty } from "./format.js";
import { actionButton } from "./forms.js";
import { quiet, seesPayloads, toast } from "./parts.js";

const PREVIEW_CHARACTERS = 2000;
const INLINE_CHARACTERS = 120;
const PAGE_CHARACTERS = 200_000;
const PAGE_MEMBERS = 200;

export function download(name, content) {
	const href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
	h("a", { href, download: name }).click();
	URL.revokeObjectURL(href);
}

/** Renders the names and sizes of the blobs that the node has found in a payload. */
export const blobList = blobs => blobs && h("pre.blobs", blobs.map(blob => h("div", quiet("blob "), blob)));

/** Renders the "input" or "output" of the invocation `row`. `preview` is what the journal shows of it, if it exists. */
export function valueSection(row, which, preview, blobs, title = which === "input" ? "Input" : "Result") {
	if (preview == null || !seesPayloads(row.target_service_name)) return null;
	const isCut = preview.length > PREVIEW_CHARACTERS,
		shown = isCut ? `${preview.slice(0, PREVIEW_CHARACTERS)}…` : pretty(preview) || "(empty)";
	const button = (label, use) =>
		actionButton(
			"read",
			label,
			({ currentTarget }) =>
				api
					.value(row.id, which)
					.then(blob => use(blob, currentTarget.closest("section")))
					.catch(error => toast(error.message)),
			{ class: "plainly" }
		);
	const showAll = async (blob, section) => section.lastChild.replaceChildren(whole(await textOf(blob), blob.size));
	const save = async blob => download(`${row.id}-${which}.${isJson(await textOf(blob)) ? "json" : "bin"}`, blob);
	return h(
		"section.value",
		{ key: which },
		h("div.row", h("h2", title), h("span.grow"), shown !== "(empty)" && [button("Show all", showAll), button("Download", save)]),
		h("div", blobList(blobs)),
		// A refresh leaves the content alone, unless it is another value.
		h("div", { "data-own": true, key: `${row.created_at} ${row.resets} ${shown}` }, h("pre", shown))
	);
}

/** Resolves to null if the bytes are not text. */
async function textOf(blob) {
	const bytes = await blob.arrayBuffer();
	try {
		return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
	} catch {
		return null;
	}
}

function isJson(text) {
	try {
		JSON.parse(text ?? "");
		return true;
	} catch {
		return false;
	}
}

function whole(text, size) {
	if (text === null) return h("p.quiet", `${count(size, "byte")} that are not text. Download them to read them.`);
	const json = text.replace(/^classes:/, ""); // The Python SDK marks a step's result that names its classes.
	return h("div.tree.code", { tabindex: "0" }, isJson(json) ? contents(json.trim()) : pagesOf(text));
}

/** Renders the first page of something long, and a button that puts the next page in its own place. */
function paged(length, size, unit, render, from = 0) {
	const left = length - from - size;
	const more = event => event.currentTarget.replaceWith(...paged(length, size, unit, render, from + size));
	return [h("div", render(from, from + size)), left > 0 ? h("button", { onclick: more }, `Show more (${count(left, unit)} left)`) : ""];
}

const pagesOf = text => paged(text.length, PAGE_CHARACTERS, "character", (from, to) => text.slice(from, to));

function contents(json) {
	if (!"[{".includes(json[0]) || json.length <= INLINE_CHARACTERS) return pagesOf(json[0] === '"' ? JSON.parse(json) : pretty(json));
	const members = membersOf(json);
	return paged(members.length, PAGE_MEMBERS, "item", (from, to) => members.slice(from, to).map(branch));
}

function branch([name, json]) {
	if (json.length <= INLINE_CHARACTERS) return h("div", quiet(`${name}: `), json);
	const ontoggle = ({ currentTarget }) => currentTarget.children.length === 1 && currentTarget.append(h("div", contents(json)));
	return h("details", { ontoggle }, h("summary", quiet(`${name}: `), `${json.slice(0, 30).replace(/\s+/g, " ")}… `, quiet(`${number(json.length)} characters`)));
}

/** Splits a valid JSON object or array into [name or index, JSON]. Parsing it would round numbers and reorder names. */
function membersOf(json) {
	const members = [];
	let depth = 0,
		start = 1,
		name,
		isInString = false;
	for (let at = 1; at < json.length; at++) {
		const character = json[at];
		if (character === "\\") at++;
		else if (character === '"') isInString = !isInString;
		else if (isInString) continue;
		else if (depth === 0 && ":,]}".includes(character)) {
			const text = json.slice(start, at).trim();
			if (character === ":") name = text;
			else if (text) members.push([name ?? members.length, text]);
			start = at + 1;
		} else if ("[{".includes(character)) depth++;
		else if ("]}".includes(character)) depth--;
	}
	return members;
}
