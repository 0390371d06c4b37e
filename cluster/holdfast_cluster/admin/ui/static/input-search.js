// The inputs in the list of invocations: the search among them, and an excerpt of each. input_search.py has the same search.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { icon, seesPayloads } from "./parts.js";

const IDS_MAX = 100; // Up to this many matches are listed by their ids. More would not fit into a URL.
const SEARCH_CHARACTERS_MAX = 200;
const TYPING_PAUSE_MS = 700;
const REFUSAL_FRESH_MS = 120_000;
const START_CHARACTERS = 200;
const CHARACTERS_BEFORE_MATCH = 8;
const START_FRESH_MS = 15_000;
const HIDDEN_BY = { length: "longer than 4 KiB", codec: "encoded by a codec", binary: "binary", purge: "no longer retained" };

const contains = text => `text ILIKE ${api.like(text.normalize())}`;

/** Returns the conditions of the filter that `inputs` has columns for, so that few other inputs are read. */
function candidates(filter) {
	const minutes = /^\d{1,7}$/.test(filter.get("since")) && Number(filter.get("since")) + 1; // The node takes the filter's own time earlier.
	return [
		filter.has("service") && `target_service_name = ${api.quote(filter.get("service"))}`,
		filter.has("handler") && `target_handler_name = ${api.quote(filter.get("handler"))}`,
		minutes && `created_at >= now() - INTERVAL '${minutes} minutes'`
	].filter(Boolean);
}

/** Returns the condition on sys_invocation that the input contains `text`, in any case. */
export const inputCondition = (text, filter) => `id IN (SELECT id FROM inputs WHERE ${[...candidates(filter), contains(text)].join(" AND ")})`;

/** Returns a statement that finds the matches, and counts the hidden inputs in rows without a match, in one scan. */
function survey(text, filter) {
	const conditions = [...candidates(filter), `(hidden_by IS NOT NULL OR ${contains(text)})`].join(" AND "),
		limit = Object.keys(HIDDEN_BY).length + IDS_MAX + 1;
	return `SELECT CASE WHEN ${contains(text)} THEN id END AS match, hidden_by, count(id) AS n FROM inputs WHERE ${conditions} GROUP BY 1, 2 ORDER BY 1 NULLS FIRST LIMIT ${limit}`;
}

function check(texts) {
	if (texts.length > 1) throw new api.ApiError("the filter 'input' is given more than once; it takes one value", 400);
	if (!texts[0]) throw new api.ApiError("the filter 'input' is empty; give it a value, or leave it out to match everything", 400);
	if (texts[0].length > SEARCH_CHARACTERS_MAX) throw new api.ApiError(`the filter 'input' takes up to ${SEARCH_CHARACTERS_MAX} characters`, 400);
}

/** Returns the search of one list. It scans the inputs once, and the list's pages and counts then use the ids. */
export function inputSearch() {
	let found, // The latest result, with its statement.
		running;
	const statementOf = filter => filter.has("input") && survey(filter.get("input"), filter);
	const resultOf = filter => (found?.statement === statementOf(filter) ? found : null);
	const gaps = filter => resultOf(filter)?.gaps ?? [];

	/** Records a refusal, such as a query that took too long, as a result without matches. Repeating it would only load the node. */
	function refused(statement, error) {
		if (![400, 403].includes(error.status)) throw error;
		found = { statement, staleAt: Date.now() + REFUSAL_FRESH_MS, ids: [], hidden: [], gaps: [], refusal: error.message };
	}

	async function scan(statement) {
		const startedAt = Date.now(),
			rows = await api.query(statement);
		const ids = rows.flatMap(row => row.match ?? []),
			staleAt = Date.now() + 5 * (Date.now() - startedAt);
		found = { statement, staleAt, ids: ids.length > IDS_MAX ? null : ids, hidden: rows.filter(row => !row.match), gaps: rows.gaps };
	}

	return {
		gaps,
		isRefused: filter => !!resultOf(filter)?.refusal,
		/** Waits for a request that scans the inputs of `filter` again, because its matches are too many for ids. */
		rescan: (filter, request) => request.catch(error => (resultOf(filter) ? refused(statementOf(filter), error) : null)),
		/** Searches for what `filter()` returns, unless the result is recent. Only one scan runs at a time. */
		async run(filter) {
			while (running) await running.catch(() => {}); // The load that has started it reports its error.
			if (!filter().has("input")) return;
			check(filter().getAll("input"));
			if (resultOf(filter())?.staleAt > Date.now()) return;
			const statement = statementOf(filter());
			running = scan(statement)
				.catch(error => refused(statement, error))
				.finally(() => (running = null));
			await running;
		},
		/** Like `inputCondition`, but without another scan if the matches are known. */
		condition(text, filter) {
			const ids = resultOf(filter)?.ids;
			if (!ids) return inputCondition(text, filter);
			return ids.length ? `id IN ${api.list(ids)}` : "false";
		},
		needsScans: filter => filter.has("input") && !resultOf(filter)?.ids,
		/** Returns whether `rows` were selected by inputs of which some partitions are missing. A negated condition then selects too many. */
		isIncomplete: (filter, rows) => gaps(filter).length > 0 || (!!rows.missing && (filter.has("input") || filter.getAll("where").some(sql => /\binputs\b/i.test(sql)))),
		notes(filter) {
			const result = resultOf(filter),
				note = text => h("p.note", icon("warning"), text);
			if (!result) return null;
			if (result.refusal) return note(`The inputs were not searched: ${result.refusal}`);
			const hidden = result.hidden.map(row => `${number(row.n)} ${HIDDEN_BY[row.hidden_by]}`).join(", ");
			const byReason = [...Map.groupBy(result.gaps, gap => gap.reason)];
			return [
				byReason.map(([reason, all]) => note(`The inputs of partition ${all.map(gap => gap.partition).join(", ")} were not searched: ${reason}`)),
				hidden && note(`Some inputs could not be searched in full: ${hidden}.`)
			];
		}
	};
}

/** Returns the field for the text. It calls `apply` on Enter, and after a pause in typing. */
export function inputField(apply) {
	let typing,
		typed = null; // The text that has not been applied yet.
	function submit() {
		clearTimeout(typing);
		const text = typed;
		typed = null;
		if (text !== null) apply(text.trim());
	}
	return {
		stop: () => clearTimeout(typing),
		view: value =>
			h("input.of-inputs", {
				type: "text",
				value: typed ?? value,
				maxlength: SEARCH_CHARACTERS_MAX,
				placeholder: "Text in the input",
				label: "Search the inputs",
				oninput: event => (clearTimeout(typing), (typed = event.target.value), (typing = setTimeout(submit, TYPING_PAUSE_MS))),
				onkeydown: event => void (event.key === "Enter" && submit())
			})
	};
}

/** Renders the start of an input, or the part around its first match of `searched`, which is marked. */
function excerpt(text, searched) {
	const match = searched && new RegExp(searched.normalize().replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "iu").exec(text);
	if (!match) return h("code.input", { title: text.slice(0, START_CHARACTERS) }, text.slice(0, START_CHARACTERS));
	const before = [...text.slice(0, match.index)],
		lead = before.length > CHARACTERS_BEFORE_MATCH ? `…${before.slice(-CHARACTERS_BEFORE_MATCH).join("")}` : before.join(""),
		rest = text.slice(match.index + match[0].length).slice(0, START_CHARACTERS);
	return h("code.input", { title: lead + match[0] + rest }, lead, h("mark", match[0]), rest);
}

/**
 * Returns a cache of the inputs in view. They have a request of their own, so its failure costs the list no rows.
 * It fetches only their starts, unless `searched()` returns a text, whose match may be anywhere.
 */
export function inputExcerpts(draw, searched) {
	let known = new Map(),
		wanted = [],
		isLoading = false;
	const suffices = entry => entry && (entry.isWhole || !searched());
	const isStale = ({ id }) => !(suffices(known.get(id)) && Date.now() - known.get(id).at < START_FRESH_MS);

	async function fetchInputs(ids) {
		const isWhole = !!searched();
		let rows = [],
			problem;
		try {
			rows = await api.query(`SELECT id, ${isWhole ? "text" : `left(text, ${START_CHARACTERS}) AS text`}, hidden_by FROM inputs WHERE id IN ${api.list(ids)}`);
			problem = rows.gaps[0]?.reason;
		} catch (error) {
			problem = error.message;
		}
		known = new Map(wanted.map(({ id }) => [id, known.get(id)]));
		for (const id of ids) known.set(id, { ...(rows.find(row => row.id === id) ?? { problem }), isWhole, at: Date.now() });
	}

	return {
		of({ id }) {
			const { text, hidden_by, problem } = known.get(id) ?? {};
			if (problem) return h("span.input", { title: problem }, "input not available");
			if (hidden_by && hidden_by !== "length" && (!text || hidden_by === "binary")) return h("span.input", `input ${HIDDEN_BY[hidden_by]}`);
			return text && excerpt(text, searched());
		},
		async load(rows) {
			wanted = rows.filter(row => seesPayloads(row.target_service_name));
			if (isLoading || !wanted.some(isStale)) return;
			isLoading = true;
			await fetchInputs(wanted.filter(isStale).map(row => row.id));
			isLoading = false;
			draw();
			if (wanted.some(({ id }) => !suffices(known.get(id)))) await this.load(wanted); // The user has scrolled or searched meanwhile.
		}
	};
}
