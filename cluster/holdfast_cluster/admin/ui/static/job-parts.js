// The parts of a bulk action's display that the list, its own page and the bulk dialog share.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { failureText, warning } from "./forms.js";
import { quiet, richText, state, toast, url } from "./parts.js";

const FAILURES_SHOWN = 3;
const LOOKS = { selecting: "pending", running: "running", cancelling: "paused", completed: "completed", cancelled: "paused", failed: "failed" };

export const actionName = job => job.action[0].toUpperCase() + job.action.slice(1).replace("_", " ");

/** Renders a job's state. One that has failures or is held up does not look successful. */
export function jobState(job) {
	if (job.state === "completed" && job.failed) return state("failed", "completed with failures");
	if (job.state === "completed" && job.problem) return state("failed", "gave up");
	if (job.problem && !job.ended_at_ms) return state("backing-off", "waiting");
	return state(LOOKS[job.state], job.state);
}

export function selection({ filter, deleted_namespace }) {
	if (deleted_namespace) return h("code", deleted_namespace);
	if (!filter) return quiet("named by id");
	const given = Object.entries(filter).filter(([, value]) => value?.length);
	return h(
		"span.selection",
		given.map(([name, value]) => h("span", quiet(`${name} `), h("code", [value].flat().join(", "))))
	);
}

export function progressBar(job) {
	const value = job.done + job.skipped + job.failed;
	// Without a value, the bar shows that the total is not known yet. `h` would set a value as a property only.
	const bar = h("progress", { label: "Progress", class: job.failed || job.state === "failed" ? "bad" : null, max: Math.max(1, job.total) });
	if (job.deleted_namespace ? job.ended_at_ms : job.state !== "selecting") bar.setAttribute("value", job.total ? value : Number(job.state === "completed"));
	return bar;
}

export function counts(job) {
	if (job.deleted_namespace) return `${number(job.done)} deleted`;
	if (job.state === "selecting") return `${number(job.total)} selected so far`;
	return [
		`${number(job.done)} of ${number(job.total)} done`,
		job.skipped > 0 && `, ${number(job.skipped)} skipped`,
		job.failed > 0 && [", ", h("span.bad", `${number(job.failed)} failed`)]
	];
}

export const jobProgress = job => h("div.job-progress", h("p", jobState(job), h("span", counts(job))), progressBar(job), job.problem && warning(richText(job.problem)));

export const failures = job => job.failures.slice(0, FAILURES_SHOWN).map(one => warning(richText(`${one.id}: ${one.message}`)));

export const canCancel = job => !job.ended_at_ms && !job.cancelled_by && !job.deleted_namespace;

/** Cancelling needs no confirmation: it changes no invocation, and it is urgent if the job is a mistake. */
export async function cancelJob(job) {
	try {
		await api.rest("POST", `jobs/${url(job.id)}/cancel`);
		toast("The bulk action is stopping. What it has done is not undone.");
	} catch (error) {
		toast(failureText(error));
	}
}
