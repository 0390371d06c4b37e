// The note on an ended invocation that leads to the runs with which it was repaired.
import { h } from "./dom.js";
import * as api from "./api.js";
import { warning } from "./forms.js";
import { stateInDetail, toInvocation } from "./parts.js";

const SHOWN_MAX = 5;
const REST_FACTOR = 30; // No index leads to a restart, so the next search waits this many times as long as the last one took.

export function newRuns(draw) {
	let found = [],
		nextAt = 0;
	const restartsOf = row => `restarted_from = ${api.quote(row.id)} AND earlier_run_of IS NULL ORDER BY created_at DESC LIMIT ${SHOWN_MAX}`;
	return {
		/** Searches beside the page's other requests. */
		async search(row) {
			const startedAt = Date.now();
			if (startedAt < nextAt || !(row.earlier_run_of || row.completion_result === "failure")) return;
			nextAt = Infinity;
			found = await api.invocations(row.earlier_run_of ? `id = ${api.quote(row.earlier_run_of)}` : restartsOf(row)).catch(error => ({ error }));
			nextAt = Date.now() + REST_FACTOR * (Date.now() - startedAt);
			draw();
		},
		exist: () => found.length > 0,
		view(row) {
			if (found.error) return warning(`Whether it was run again is not known: ${found.error.message}`);
			const what = row.earlier_run_of ? "It was run again under its first id: " : "It was restarted: ";
			return found.map(run => h("p.new-run", { key: `new run ${run.id}` }, what, toInvocation(run.id, "open the new run"), " ", stateInDetail(run)));
		}
	};
}
