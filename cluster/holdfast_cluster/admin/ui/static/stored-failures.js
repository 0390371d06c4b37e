// Home's count of the invocations that remain failed. They are no trouble, but nothing retries them.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count } from "./format.js";
import { warning } from "./forms.js";
import { incomplete, link, url } from "./parts.js";
import { NOT_RESTARTED } from "./restarts.js"; // pages.py generates it.

const SCANNED_MAX = 50_000; // Nodes cache the counts by result, but must read every row to tell failures apart.
const REST_FACTOR = 30; // The next count waits this many times as long as the last one took.
const BY_ERROR = `detailed_status = 'failed_by_error' AND earlier_run_of IS NULL AND ${NOT_RESTARTED}`;
const STANDS = "standing_work IS NOT NULL AND earlier_run_of IS NULL";

const list = (where, text) => link(`invocations?status=failed&where=${url(where)}`, {}, text);

async function countFailures() {
	const results = await api.query("SELECT completion_result, count(*) AS n FROM sys_invocation GROUP BY 1");
	const unsorted = results.find(row => row.completion_result === "failure")?.n;
	if (!unsorted || results.reduce((sum, row) => sum + row.n, 0) > SCANNED_MAX) return { unsorted, missing: results.missing };
	const rows = await api.query(
		`SELECT count(CASE WHEN ${BY_ERROR} THEN 1 END) AS failed, count(CASE WHEN ${STANDS} THEN 1 END) AS standing FROM sys_invocation WHERE completion_result = 'failure'`
	);
	return { ...rows[0], missing: rows.missing };
}

export function storedFailures(draw) {
	let found = null,
		nextAt = 0;
	return {
		async recount() {
			const startedAt = Date.now();
			if (startedAt < nextAt) return;
			nextAt = Infinity;
			found = await countFailures().catch(error => ({ error }));
			nextAt = found.error || found.missing ? 0 : Date.now() + REST_FACTOR * (Date.now() - startedAt);
			draw();
		},
		/** Returns no notes only if it is known that nothing remains failed. */
		notes() {
			if (!found) return [h("p.quiet", "Counting failed calls…")];
			const { failed, standing, unsorted, error } = found;
			return [
				error && warning(`Failed calls can't be counted: ${error.message}`),
				standing > 0 && warning(list(STANDS, count(standing, "failed call has", "failed calls have")), " work that was not undone. Check its effects."),
				failed > 0 && warning(list(BY_ERROR, count(failed, "call remains failed", "calls remain failed")), " after an error, and will not be retried."),
				unsorted > 0 &&
					warning(
						`${count(unsorted, "stored run")} did not succeed, counting cancelled, restarted and reset ones. List those that `,
						list(BY_ERROR, "remain failed"),
						", or whose ",
						list(STANDS, "work was not undone"),
						"."
					),
				incomplete(found)
			].filter(Boolean);
		}
	};
}
