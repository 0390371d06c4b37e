// The SQL console.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, duration } from "./format.js";
import { choice, empty, grid, head, icon, incomplete, quiet, richText, toInvocation } from "./parts.js";

const EXAMPLES = [
	[
		"SELECT target_service_name, target_handler_name, completion_failure, count(*) AS n\nFROM sys_invocation\nWHERE completion_result = 'failure'\nGROUP BY 1, 2, 3\nORDER BY n DESC\nLIMIT 20",
		"Most frequent failures"
	],
	["SELECT id, target, status, created_at, waiting_for\nFROM sys_invocation\nWHERE completed_at IS NULL\nORDER BY created_at\nLIMIT 50", "Oldest unfinished"],
	["SELECT service_name, service_key, waiting\nFROM sys_keyed_service_status\nORDER BY waiting DESC\nLIMIT 50", "Longest queues"]
];
const SHOWN = 500;

export default function sql({ draw, go }) {
	let text = new URLSearchParams(location.search).get("q") ?? EXAMPLES[0][0];
	let rows = null,
		failed = null,
		took = 0,
		busy = false;

	async function run() {
		const startedAt = performance.now();
		busy = true;
		go(`sql?q=${encodeURIComponent(text)}`, { replace: true });
		draw();
		try {
			[rows, failed] = [await api.query(text), null];
		} catch (error) {
			failed = error.message;
		}
		[took, busy] = [performance.now() - startedAt, false];
		draw();
	}

	return {
		title: "SQL",
		load: async () => (rows === null && (await run()), true),
		view: () => [
			head("SQL"),
			choice(
				"Examples",
				EXAMPLES,
				query => query === text,
				query => ((text = query), run())
			),
			h("textarea.code", {
				rows: Math.min(16, Math.max(6, text.split("\n").length + 1)),
				spellcheck: "false",
				label: "Query",
				value: text,
				oninput: event => ((text = event.target.value), draw()),
				onkeydown: event => event.key === "Enter" && (event.metaKey || event.ctrlKey) && (event.preventDefault(), run())
			}),
			h(
				"div.row",
				h("button", { class: "primary", "aria-disabled": String(!!busy), onclick: () => busy || run() }, busy ? "Running…" : "Run"),
				quiet(h("kbd", "Ctrl"), " ", h("kbd", "Enter")),
				h("span.grow"),
				rows && !failed && quiet(`${count(rows.length, "row")} in ${duration(took)}`)
			),
			!failed && rows && incomplete(rows),
			failed
				? h("p.note.bad", { role: "alert" }, icon("warning"), failed)
				: rows && (rows.length ? result() : !rows.missing && empty("No rows", "The query succeeded and returned no rows."))
		]
	};

	function result() {
		const names = Object.keys(rows[0]),
			numeric = new Set(names.filter(name => typeof rows[0][name] === "number"));
		return [
			grid(
				names.map(name => (numeric.has(name) ? "#" : "=") + name),
				rows.slice(0, SHOWN).map(row => [
					null,
					...names.map(name => {
						const value = row[name];
						return value == null ? quiet("null") : /^inv_\w+$/.test(value) ? toInvocation(value, h("code", value)) : String(value);
					})
				])
			),
			rows.length > SHOWN && h("p.quiet", richText(`The first ${SHOWN} are shown; \`holdfast sql --csv\` exports all rows.`))
		];
	}
}
