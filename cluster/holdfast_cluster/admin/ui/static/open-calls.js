// Names the calls that go on although their caller is held, as open_calls.py does for terminals.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { actionButton, previewList, warning } from "./forms.js";
import { may, quiet, stateInDetail, toInvocation } from "./parts.js";
import { actionLabel, allows, perform } from "./steering.js";

const CALLS_MAX = 1000; // For each level. The length of a statement is limited.
const DEPTH_MAX = 50; // A runaway handler adds new levels for ever.
const SHOWN = 20;

/** Resolves to the unfinished calls below an invocation that nobody holds. It reads journals, because a shared call's row names only its first caller. */
export async function loadOpenCalls(id) {
	const seen = new Set([id]),
		calls = [];
	let callers = [id],
		isPartial = false;
	for (let depth = 0; callers.length && depth < DEPTH_MAX && calls.length < CALLS_MAX; depth++) {
		const awaited = await api.query(
			`SELECT invoked_id, invoked_target FROM sys_journal WHERE NOT completed AND invoked_id IS NOT NULL AND id IN ${api.list(callers)} LIMIT ${CALLS_MAX}`
		);
		isPartial ||= !!awaited.missing || awaited.length === CALLS_MAX;
		const targets = new Map(awaited.filter(one => !seen.has(one.invoked_id)).map(one => [one.invoked_id, one.invoked_target]));
		callers = [...targets.keys()];
		const rows = callers.length ? await api.invocations(`id IN ${api.list(callers)}`) : [];
		for (const [callee, target] of targets) {
			seen.add(callee);
			const row = rows.find(one => one.id === callee) ?? { id: callee, target };
			if (row.status !== "completed" && row.detailed_status !== "held") calls.push(row);
		}
	}
	return { calls, isPartial: isPartial || callers.length > 0 };
}

function remark(row) {
	if (!row.status) return " is still on its way, is in another namespace, or is hidden from this token";
	return !allows("pause", row) && " waits to start; cancel it, or pause its service";
}

/** Renders the result of `loadOpenCalls`, or { error }. `load` is called after an action. */
export function openCallsNote({ calls, isPartial, error }, load) {
	if (error) return warning(`Its open calls are not held, and can't be listed: ${error.message}`);
	if (!calls.length && !isPartial) return null;
	const holdable = calls.filter(row => allows("pause", row) && may("operate", row.target_service_name));
	const label = actionLabel("pause", holdable.length, `Hold ${count(holdable.length, "call")} too`);
	return h(
		"div.unheld",
		{ key: "unheld" },
		calls.length > 0 && [
			warning(h("b", `The pause does not hold ${count(calls.length, "open call")}.`), " Holding a call also holds it for any other callers."),
			previewList(calls.slice(0, SHOWN).map(row => [[toInvocation(row.id, row.target), quiet(remark(row))], row.status && stateInDetail(row)]))
		],
		calls.length > SHOWN && h("p.quiet", `and ${number(calls.length - SHOWN)} more`),
		isPartial && warning("Further open calls may go on: there are too many to follow here, or a partition did not answer."),
		holdable.length > 0 &&
			h(
				"p.actions",
				actionButton("operate", label, () => perform("pause", holdable).then(() => load()))
			)
	);
}
