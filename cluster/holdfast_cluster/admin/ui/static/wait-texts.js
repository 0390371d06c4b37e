// The open questions of listed invocations, and the node's summary of what the suspended ones wait for. Each takes a
// request, so they load in the background, one at a time.
import * as api from "./api.js";
import { listsQuestions } from "./parts.js";

const FRESH_MS = 15_000;
const asks = row => !row.completed_at && row.attributes.some(listsQuestions);

async function textsOf(id) {
	try {
		const { awaiting, wait_summary: summary } = await api.journal(id, 0, 1);
		return { summary, question: awaiting.flatMap(one => one.question?.message ?? []).join("; ") };
	} catch (error) {
		return { question: `Its question can't be read: ${error.message}` };
	}
}

/** Returns a cache for the rows in view. `draw` is called when a text has arrived. */
export function waitTexts(draw) {
	const known = new Map();
	let rowsInView = [],
		isLoading = false;
	const summaryOf = ({ id, waiting_for }) => known.get(id)?.waitingFor === waiting_for && known.get(id).summary;
	const lacksQuestion = row => asks(row) && !(known.get(row.id)?.question && Date.now() - known.get(row.id).at < FRESH_MS);
	const lacksSummary = row => row.status === "suspended" && known.get(row.id)?.waitingFor !== row.waiting_for;
	return {
		questionOf: row => asks(row) && known.get(row.id)?.question,
		summaryOf: row => summaryOf(row) || `waits for ${row.waiting_for}`,
		async load(rows) {
			rowsInView = rows;
			if (isLoading) return;
			isLoading = true;
			for (const id of known.keys()) if (!rows.some(row => row.id === id)) known.delete(id);
			const asked = new Set();
			for (let row; (row = rowsInView.find(one => !asked.has(one.id) && (lacksQuestion(one) || lacksSummary(one)))); ) {
				asked.add(row.id);
				known.set(row.id, { ...(await textsOf(row.id)), waitingFor: row.waiting_for, at: Date.now() });
				draw();
			}
			isLoading = false;
		}
	};
}
