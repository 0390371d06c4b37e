// Leads from a held invocation to the audit record that says who held it.
import { h } from "./dom.js";
import * as api from "./api.js";
import { icon, link, url } from "./parts.js";

const CLOCKS_APART_MS = 1000; // The hold and its record may get their times from different nodes.
export const PAUSING_JOBS = `audit?search=${url("action='pause'")}`;

/** Returns a function that renders the note for a held invocation. It searches the audit log once for each hold. */
export function holdNote(id, draw) {
	const own = `audit?search=${url(id)}`;
	let searchedFor = null,
		isNamed = false;

	/** The record of a job has a filter instead of ids. So without a record of its own, the link leads to all jobs that have paused work. */
	async function search(heldAt) {
		[searchedFor, isNamed] = [heldAt, false];
		isNamed = await api.rest("GET", `${own}&operation=PauseInvocation&outcome=done&page_size=1`).then(
			({ records }) => records.some(one => one.at_ms >= new Date(heldAt) - CLOCKS_APART_MS),
			() => false // The audit page reports why the log can't be read.
		);
		draw();
	}

	return ({ events }) => {
		const heldAt = events.findLast(one => one.then === "paused")?.at ?? 0;
		if (heldAt !== searchedFor) search(heldAt);
		return h("p.note", { key: "hold" }, icon("paused"), h("span", "An operator has held it. The ", link(isNamed ? own : PAUSING_JOBS, {}, "audit log"), " says who."));
	};
}
