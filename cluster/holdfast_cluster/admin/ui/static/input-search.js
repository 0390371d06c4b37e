// The inputs in the list of invocations: the search among them, and the start of each. input_search.py has the same search.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { icon, seesPayloads } from "./parts.js";

const IDS_MAX = 100; // Up to this many matches are listed by their ids. More would not fit into a URL.
const SEARCH_CHARACTERS_MAX = 200;
const TYPING_PAUSE_MS = 700;
const REFUSAL_FRESH_MS = 120_000;
const START_CHARACTERS = 200;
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

/** Returns a cache of the starts of the inputs in view. They have a request of their own, so its failure costs the list no rows. */
export function inputStarts(draw) {
	let known = new Map(),
		wanted = [],
		isLoading = false;
	const isStale = ({ id }) => !(Date.now() - known.get(id)?.at < START_FRESH_MS);

	async function fetchStarts(ids) {
		let rows = [],
			problem;
		try {
			rows = await api.query(`SELECT id, left(text, ${START_CHARACTERS}) AS text, hidden_by FROM inputs WHERE id IN ${api.list(ids)}`);
			problem = rows.gaps[0]?.reason;
		} catch (error) {
			problem = error.message;
		}
		known = new Map(wanted.map(({ id }) => [id, known.get(id)]));
		for (const id of ids) known.set(id, { ...(rows.find(row => row.id === id) ?? { problem }), at: Date.now() });
	}

	return {
		of({ id }) {
			const { text, hidden_by, problem } = known.get(id) ?? {};
			if (problem) return h("span.input", { title: problem }, "input not available");
			if (hidden_by && hidden_by !== "length" && (!text || hidden_by === "binary")) return h("span.input", `input ${HIDDEN_BY[hidden_by]}`);
			return text && h("code.input", { title: text }, text);
		},
		async load(rows) {
			wanted = rows.filter(row => seesPayloads(row.target_service_name));
			if (isLoading || !wanted.some(isStale)) return;
			isLoading = true;
			await fetchStarts(wanted.filter(isStale).map(row => row.id));
			isLoading = false;
			draw();
			if (wanted.some(({ id }) => !known.get(id))) await this.load(wanted); // The user has scrolled meanwhile.
		}
	};
}
