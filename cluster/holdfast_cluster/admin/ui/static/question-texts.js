// The texts of the open questions of listed invocations. Each takes a request, so they load in the background, one at a time.
import * as api from "./api.js";
import { listsQuestions } from "./parts.js";

const FRESH_MS = 15_000;
const asks = row => !row.completed_at && row.attributes.some(listsQuestions);

async function textOf(id) {
	try {
		const { awaiting } = await api.journal(id, 0, 1);
		return awaiting.flatMap(one => one.question?.message ?? []).join("; ");
	} catch (error) {
		return `Its question can't be read: ${error.message}`;
	}
}

/** Returns a cache for the rows in view. `draw` is called when a text has arrived. */
export function questionTexts(draw) {
	const known = new Map();
	let isLoading = false;
	const isFresh = ({ id }) => known.get(id)?.text && Date.now() - known.get(id).at < FRESH_MS;
	return {
		of: row => asks(row) && known.get(row.id)?.text,
		async load(rows) {
			if (isLoading) return;
			isLoading = true;
			for (const id of known.keys()) if (!rows.some(row => row.id === id)) known.delete(id);
			for (const { id } of rows.filter(row => asks(row) && !isFresh(row))) {
				known.set(id, { text: await textOf(id), at: Date.now() });
				draw();
			}
			isLoading = false;
		}
	};
}
