// The note on an ended invocation that leads to the runs with which it was repaired.
import { h } from "./dom.js";
import * as api from "./api.js";
import { warning } from "./forms.js";
import { stateInDetail, toInvocation } from "./parts.js";
import { NOT_RESTARTED } from "./restarts.js"; // pages.py generates it.

const SHOWN_MAX = 5;
const REST_FACTOR = 30; // No index leads to a restart, so the next search waits this many times as long as the last one took.

export function newRuns(draw) {
	let found = [],
		isTakenOver = false,
		nextAt = 0;
	async function runsAfter(row) {
		if (row.earlier_run_of) return api.invocations(`id = ${api.quote(row.earlier_run_of)}`);
		isTakenOver = (await api.invocations(`id = ${api.quote(row.id)} AND NOT ${NOT_RESTARTED}`)).length > 0;
		if (!isTakenOver) return []; // Any copies are older than its reset, or belong to an earlier call with its key.
		return api.invocations(`restarted_from = ${api.quote(row.id)} AND earlier_run_of IS NULL ORDER BY created_at DESC LIMIT ${SHOWN_MAX}`);
	}
	return {
		/** Searches beside the page's other requests. */
		async search(row) {
			const startedAt = Date.now();
			if (startedAt < nextAt || !(row.earlier_run_of || row.completion_result === "failure")) return;
			nextAt = Infinity;
			found = await runsAfter(row).catch(error => ({ error }));
			nextAt = Date.now() + REST_FACTOR * (Date.now() - startedAt);
			draw();
		},
		exist: () => isTakenOver || found.length > 0,
		view(row) {
			if (found.error) return warning(`Whether it was run again is not known: ${found.error.message}`);
			if (isTakenOver && !found.length) return h("p.new-run", "It is a restart whose work another run has taken over.");
			const what = row.earlier_run_of ? "It was run again under its first id: " : "It was restarted: ";
			return found.map(run => h("p.new-run", { key: `new run ${run.id}` }, what, toInvocation(run.id, "open the new run"), " ", stateInDetail(run)));
		}
	};
}
