// The list of bulk actions, which the API calls jobs.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { actionButton } from "./forms.js";
import { actionName, canCancel, cancelJob, counts, jobState, progressBar, selection } from "./job-parts.js";
import { ago, empty, grid, head, link, quiet, url } from "./parts.js";

const SHOWN = 100;

export default function jobs({ load }) {
	const row = job => [
		job.id,
		[link(`jobs/${url(job.id)}`, {}, h("b", actionName(job))), h("p", selection(job))],
		jobState(job),
		[counts(job), !job.ended_at_ms && progressBar(job)],
		[job.created_by, quiet(" ", ago(job.created_at_ms), " ago")],
		canCancel(job) && actionButton("operate", "Cancel the bulk action", () => cancelJob(job).then(load))
	];
	return {
		title: "Bulk actions",
		every: 1000,
		load: () => api.rest("GET", `jobs?limit=${SHOWN + 1}`),
		view: ({ jobs: all }) => [
			head("Bulk actions", quiet(all.length > SHOWN ? `the newest ${SHOWN}` : number(all.length))),
			all.length
				? grid(["Action", "State", "Progress", "Started by", "#"], all.slice(0, SHOWN).map(row))
				: empty("There are no bulk actions", "An action on many ", link("invocations", {}, "invocations"), " appears here. The jobs of tasks are in that list too.")
		]
	};
}
