// The dialog that applies an action to all invocations that match a filter. The node does the work, as a job.
import { h } from "./dom.js";
import * as api from "./api.js";
import { deploymentField } from "./deployment-choice.js";
import { count, number } from "./format.js";
import { actionButton, commandLine, formDialog, InputError, previewList, warning } from "./forms.js";
import { cancelJob, failures, jobProgress, selection } from "./job-parts.js";
import { link, toast, url } from "./parts.js";
import { ACTIONS, perform } from "./steering.js";

/** Up to this many invocations are listed and changed directly. More are changed by a job. */
export const DIRECT_MAX = 100;
const GROUPS_SHOWN = 8;
const FOLLOW_INTERVAL_MS = 500;
const REPEATABLE = ["status", "attribute", "where"];
const RATES = [["", "As fast as possible"], ...["1000/s", "100/s", "10/s", "1/s", "10/m"].map(rate => [rate, `At most ${rate}`])];
/** What an action selects if the filter has no status, where that is less than it allows. The command line does the same. */
const DEFAULT_STATUSES = { resume: ["paused"], reset: ["failed"], "restart-as-new": ["failed"] };

/** Returns the statuses among `wanted` that an action allows. If none is wanted, returns those that it is meant for. */
export function statusesFor(verb, wanted) {
	const allowed = ACTIONS[verb][1].map(name => (name === "completed" ? "succeeded" : name));
	if (!wanted.length) return DEFAULT_STATUSES[verb] ?? allowed;
	return allowed.filter(name => wanted.includes(name) || (wanted.includes("completed") && ["succeeded", "failed"].includes(name)));
}

/** Converts the [name, value] pairs of `api.matching` to the filter of a job. */
function jobFilter(pairs) {
	const ids = pairs.filter(([name]) => name === "id").map(([, id]) => id);
	const others = [...pairs.filter(([name]) => name !== "id"), ...(ids.length ? [["where", `id IN ${api.list(ids)}`]] : [])];
	const byName = Map.groupBy(others, ([name]) => name);
	return Object.fromEntries([...byName].map(([name, all]) => [name, REPEATABLE.includes(name) ? all.map(([, value]) => value) : all[0][1]]));
}

const previewJob = request => api.rest("POST", "jobs/preview", request);
const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Applies an action to the invocations that match `pairs`, directly if they are few. Resolves to null if nothing was changed. */
export async function performOnMatching(verb, pairs) {
	let rows;
	try {
		rows = await api.matching(pairs, { limit: DIRECT_MAX + 1 });
	} catch (error) {
		return toast(`Nothing was changed: ${error.message}`) ?? null;
	}
	return rows.length > DIRECT_MAX ? performAsJob(verb, pairs) : perform(verb, rows);
}

/** Previews an action on all invocations that match `pairs`, starts the job, and follows it. Resolves to the job, or null. */
export async function performAsJob(verb, pairs) {
	const [word, , explanation] = ACTIONS[verb],
		action = verb.replace("-as-new", ""),
		filter = jobFilter(pairs);
	let choice = null,
		counted, // The latest preview, with the key that makes a repeated submission harmless.
		previews = 0;
	try {
		if (["resume", "reset", "restart"].includes(action)) {
			const { groups } = await previewJob({ action, filter });
			choice = await deploymentField(groups.map(one => ({ target_service_name: one.service, pinned_deployment_id: one.deployment_id })));
		}
	} catch (error) {
		return toast(`Nothing was changed: ${error.message}`) ?? null;
	}
	return formDialog({
		title: `${word} all matching invocations`,
		explanation,
		fields: [
			choice,
			verb === "purge" && { name: "journal_only", type: "checkbox", label: "Only the journal", hint: "The result still answers calls." },
			{ name: "rate", type: "select", label: "Rate", options: RATES }
		],
		async preview({ deployment }) {
			const mine = ++previews,
				found = await previewJob({ action, filter });
			if (mine === previews) counted = { ...found, key: randomKey() };
			if (!found.count) throw new InputError(`No matching invocation is in a state that allows ${word.toLowerCase()}.`);
			return [
				h("p", selection({ filter })),
				handlerCounts(found.groups),
				deployment === "keep" && warning("They will run the same code as before, not that of the latest deployment."),
				h("p.quiet", "This runs as a job, which continues if you close this page. Invocations created after this preview are left alone.")
			];
		},
		confirm: () => (counted ? `${word} ${count(counted.count, "invocation")}` : word),
		danger: ["kill", "purge", "cancel"].includes(verb),
		// The command line has no option for a text search.
		command: filter.search
			? null
			: ({ deployment, journal_only, rate }) =>
					commandLine(
						"invocations",
						action,
						...Object.entries(filter).flatMap(([name, values]) => [values].flat().map(value => [`--${name}`, name === "status" ? value.replace("-", "_") : value])),
						deployment && ["--on", deployment],
						journal_only && "--journal-only",
						rate && ["--rate", rate]
					),
		submit: ({ deployment, journal_only, rate }) =>
			api.rest(
				"POST",
				"jobs",
				{ action: journal_only ? "purge_journal" : action, filter, deployment, rate, created_before_ms: counted.created_before_ms, idempotency_key: counted.key },
				45
			),
		result: followJob
	});
}

function handlerCounts(groups) {
	const totals = [...Map.groupBy(groups, one => `${one.service}/${one.handler}`)].map(([name, all]) => [name, all.reduce((sum, one) => sum + one.count, 0)]);
	const others = totals.slice(GROUPS_SHOWN).reduce((sum, [, n]) => sum + n, 0);
	return previewList([...totals.slice(0, GROUPS_SHOWN).map(([name, n]) => [name, number(n)]), others > 0 && ["other handlers", number(others)]]);
}

/** Returns the first content of the dialog's result, and keeps it current until the job ends or the dialog is closed. */
function followJob(job, update) {
	const content = error => [
		jobProgress(job),
		error && warning(`The present state is unknown: ${error.message}`),
		failures(job),
		h("p.actions", link(`jobs/${url(job.id)}`, { class: "button" }, "Open the job"), !job.ended_at_ms && actionButton("operate", "Cancel the job", () => cancelJob(job)))
	];
	async function refresh() {
		let error;
		try {
			job = await api.rest("GET", `jobs/${url(job.id)}`);
		} catch (failure) {
			error = failure;
		}
		if (update(content(error)) && !job.ended_at_ms) setTimeout(refresh, FOLLOW_INTERVAL_MS);
	}
	refresh();
	return content();
}
