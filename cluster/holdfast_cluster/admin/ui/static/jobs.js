// The list of jobs: bulk actions on invocations that run on the server.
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
		canCancel(job) && actionButton("operate", "Cancel the job", () => cancelJob(job).then(load))
	];
	return {
		title: "Jobs",
		every: 1000,
		load: () => api.rest("GET", `jobs?limit=${SHOWN + 1}`),
		view: ({ jobs: all }) => [
			head("Jobs", quiet(all.length > SHOWN ? `the newest ${SHOWN}` : number(all.length))),
			all.length
				? grid(["Job", "State", "Progress", "Started by", "#"], all.slice(0, SHOWN).map(row))
				: empty("There are no jobs", "An action on many ", link("invocations", {}, "invocations"), " runs as a job, which continues if you close the page.")
		]
	};
}
