// The search dialog, which finds pages and everything in the cluster that has a name or an id.
import { h, patch } from "./dom.js";
import * as api from "./api.js";
import { declaredLimits } from "./limits.js";
import { icon, otherNamespaceOf, quiet, seesPayloads, state, stateOf, target, toObject, url } from "./parts.js";

const SHOWN_PER_KIND = 6;
const TYPING_PAUSE_MS = 150;

const named = (kind, shape, name, to, alias = "") => ({ kind, to, name, alias, content: [icon(shape), h("span.name", name), quiet(kind)] });

// Each loads all things of some kinds, once for each dialog.
const CATALOGS = [
	async () => {
		const services = await api.services();
		return [
			...services.map(({ name }) => named("service", "services", name, `services/${name}`)),
			...services.flatMap(({ name, handlers }) => handlers.map(one => named("handler", "services", `${name}/${one.name}`, `services/${name}/${one.name}`))),
			...declaredLimits(services).map(({ name }) => named("limit", "limits", name, "limits"))
		];
	},
	async () => (await api.deployments()).map(({ id, address }) => named("deployment", "deployments", address, "deployments", id)),
	async () => (await api.workers()).versions.flatMap(({ workers }) => workers.map(({ name }) => named("worker", "deployments", name, "deployments"))),
	async () => (await api.schedules()).schedules.map(({ name }) => named("schedule", "scheduled", name, `schedules/${url(name)}`)),
	async () => (await api.query("SELECT pattern FROM limit_rules")).map(({ pattern }) => named("rule", "limits", pattern, "limits")),
	async () => (await api.query("SELECT id FROM jobs")).map(({ id }) => named("bulk action", "jobs", id, `jobs/${url(id)}`)),
	async () => (await api.sources()).map(({ name }) => named("source", "sources", name, "sources")),
	async () => (await api.query("SELECT name FROM nodes")).map(({ name }) => named("node", "cluster", name, "cluster"))
];

/** Finds an id of another namespace. Its page then moves there. */
async function elsewhere(text) {
	const id = invocationOfAwakeable(text) ?? text,
		namespace = await otherNamespaceOf(id),
		section = id.startsWith("job_") ? "jobs" : "invocations";
	return namespace ? [named(`in the namespace ${namespace}`, section, id, `${section}/${id}`)] : [];
}

const objectResult = (service, key, scope) => named("object", "objects", `${service}/${key}${scope ? ` in ${scope}` : ""}`, toObject(service, key, scope));

// Each searches things that are too many to load.
const QUERIES = [
	elsewhere,
	async text => (await api.query(`SELECT name FROM limits WHERE name ILIKE ${api.like(text)} LIMIT ${SHOWN_PER_KIND}`)).map(({ name }) => named("limit", "limits", name, "limits")),
	async text => {
		const condition = `service_key ILIKE ${api.like(text)} OR service_name || '/' || service_key = ${api.quote(text)}`;
		const keysIn = table => api.query(`SELECT DISTINCT service_name, service_key, scope FROM ${table} WHERE ${condition} LIMIT ${SHOWN_PER_KIND}`);
		const rows = (await Promise.all(["state", "state_lists"].map(keysIn))).flat();
		return rows.map(row => objectResult(row.service_name, row.service_key, row.scope));
	},
	async text => {
		const rows = await invocationsFor(text);
		const keyed = rows.filter(row => row.target_service_key?.includes(text));
		return [
			...keyed.map(row => objectResult(row.target_service_name, row.target_service_key, row.scope)),
			...rows.map(row => ({ kind: "invocation", name: row.id, to: `invocations/${row.id}`, content: [state(stateOf(row), ""), target(row), h("code", row.id.slice(-8))] }))
		];
	}
];

/** Leads to the list, since a search of all inputs is too slow to run for each letter. */
const inputSearchFor = text => (text && seesPayloads() ? [named("search the inputs", "invocations", text, `invocations?${new URLSearchParams({ input: text })}`)] : []);

const BASE62 = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/** Returns the invocation id within an awakeable id, or null for any other text. identifiers.py defines both forms. */
function invocationOfAwakeable(text) {
	if (!/^sign_1[\w-]{38}$/.test(text)) return null;
	const bytes = [...atob(text.slice(6).replaceAll("-", "+").replaceAll("_", "/"))].map(byte => BigInt(byte.charCodeAt(0)));
	function digits(from, to, length) {
		const value = bytes.slice(from, to).reduce((sum, byte) => sum * 256n + byte);
		return Array.from({ length }, (_, n) => BASE62[(value / 62n ** BigInt(length - 1 - n)) % 62n]).join("");
	}
	return `inv_1${digits(0, 8, 11)}${digits(8, 24, 22)}`;
}

async function invocationsFor(text) {
	const id = /^inv_\w{34}$/.test(text) ? text : invocationOfAwakeable(text);
	if (id) return api.invocations(`id = ${api.quote(id)}`);
	const filters = [["search", text], ...(api.isAttribute(text) ? [["attribute", text]] : [])];
	return (await Promise.all(filters.map(filter => api.matching([filter], { limit: SHOWN_PER_KIND })))).flat();
}

/** Returns the distinct results: exact names first, and otherwise a few of each kind in their given order. */
function ranked(results, text) {
	const distinct = [...new Map(results.map(one => [`${one.kind} ${one.name}`, one])).values()];
	const isExact = one => one.name === text || one.alias === text;
	const others = Map.groupBy(
		distinct.filter(one => !isExact(one)),
		one => one.kind
	);
	return [...distinct.filter(isExact), ...[...others.values()].flatMap(same => same.slice(0, text ? SHOWN_PER_KIND : Infinity))];
}

/** Opens the dialog. `pages` are [path, title, icon], and `go` navigates to a path. */
export function openSearch(pages, go) {
	if (document.querySelector("dialog")) return;
	let current, // The latest search: its text, its results by origin, the number of open requests, and whether one failed.
		selected = null,
		catalogs,
		typing;

	const found = () => ranked(current.results.flat(), current.text).concat(current.pending ? [] : inputSearchFor(current.text));
	const keyOf = result => `${result.kind} ${result.name}`;
	const position = () =>
		Math.max(
			0,
			found().findIndex(result => keyOf(result) === selected)
		);
	const open = result => (box.close(), go(result.to));

	function list() {
		const results = found(),
			at = position();
		return h(
			"ul",
			{ role: "listbox", id: "found", label: "Results", "aria-busy": String(current.pending > 0) },
			results.map((result, n) => h("li", { role: "option", id: `found-${n}`, "aria-selected": String(n === at), onclick: () => open(result) }, result.content)),
			!current.results.flat().length && h("li.quiet", current.pending ? "Searching…" : "No matches by name, id or key."),
			current.failure && h("li.bad", `Results may be missing: ${current.failure}`)
		);
	}

	function draw() {
		patch(box.lastChild, list());
		field.setAttribute("aria-activedescendant", `found-${position()}`);
		box.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" });
	}

	function start(text) {
		const contains = one => `${one.name}\n${one.alias}`.toLowerCase().includes(text.toLowerCase());
		const search = { text, results: [pages.map(([to, title, shape]) => named("page", shape, title, to)).filter(contains)], pending: text ? CATALOGS.length + QUERIES.length : 0 };
		async function collect(request, n) {
			try {
				search.results[n + 1] = (await api.unlessForbidden(request)) ?? [];
			} catch (error) {
				search.failure = error.message;
			}
			search.pending--;
			if (search === current) draw();
		}
		function request() {
			catalogs ??= CATALOGS.map(load => load());
			[...catalogs.map(async all => (await all).filter(contains)), ...QUERIES.map(query => query(text))].forEach(collect);
		}
		[current, selected] = [search, null];
		clearTimeout(typing);
		if (text) typing = setTimeout(request, TYPING_PAUSE_MS);
	}

	function onkeydown(event) {
		if (event.key === "Escape") return box.close(); // A search field would only clear its text.
		const results = found(),
			step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
		if (!results.length || !(step || event.key === "Enter")) return;
		event.preventDefault();
		if (!step) return open(results[position()]);
		selected = keyOf(results.at((position() + step) % results.length));
		draw();
	}

	const field = h("input", {
		type: "search",
		placeholder: "Any name, id or key, or customer=c-7",
		label: "Go to",
		role: "combobox",
		"aria-expanded": "true",
		"aria-controls": "found",
		oninput: () => (start(field.value.trim()), draw()),
		onkeydown
	});
	start("");
	const box = h("dialog.jumper", { label: "Go to" }, field, list());
	box.onclose = () => (clearTimeout(typing), box.remove());
	box.onclick = event => void (event.target === box && box.close());
	document.body.append(box);
	box.showModal();
}
