// The dialog that applies an action to all invocations that match a filter. The node does the work. Its API calls such a bulk action a job.
import { h } from "./dom.js";
import * as api from "./api.js";
import { deploymentField } from "./deployment-choice.js";
import { count, number } from "./format.js";
import { actionButton, commandLine, formDialog, InputError, previewList, warning } from "./forms.js";
import { cancelJob, failures, jobProgress, selection } from "./job-parts.js";
import { link, toast, url } from "./parts.js";
import { pauseButton } from "./service-pause.js";
import { ACTIONS, checkNotes, perform, previewWarnings } from "./steering.js";

/** Up to this many invocations are listed and changed directly. More are changed by a job. */
export const DIRECT_MAX = 100;
const GROUPS_SHOWN = 8;
const FOLLOW_INTERVAL_MS = 500;
const RECOUNT_INTERVAL_MS = 3000;
const REPEATABLE = ["status", "attribute", "where"];
/** The actions that are meant to leave nothing running, and that a job can repeat. */
export const STOPPING = ["kill", "cancel", "pause"];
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

/** Applies a node's remedy, directly if its invocations are few. Resolves to null if nothing was changed. */
export async function applyRemedy({ action: verb, filter, invocation_id, deployment }) {
	const pairs = filter ? Object.entries(filter).flatMap(([name, values]) => [values ?? []].flat().map(value => [name, value])) : [["id", invocation_id]];
	const reselect = ids => api.matching([...pairs, ["where", `id IN ${api.list(ids)}`]], { limit: DIRECT_MAX });
	let rows;
	try {
		rows = await api.matching(pairs, { limit: DIRECT_MAX + 1 });
	} catch (error) {
		return toast(`Nothing was changed: ${error.message}`) ?? null;
	}
	return rows.length > DIRECT_MAX ? jobDialog(verb, jobFilter(pairs), { advised: deployment }) : perform(verb, rows, { deployment, reselect });
}

/** Previews an action on all invocations that match `pairs`, starts the job, and follows it. Resolves to the job, or null. */
export const performAsJob = (verb, pairs) => jobDialog(verb, jobFilter(pairs));

const canRepeat = (action, filter) => STOPPING.includes(action) && !filter.search && !filter.where?.length;

/** Resolves to a warning with further actions if invocations besides the rows `handled` still match the filter of an action that stops work, and else to null. */
export async function stillMatching({ action, filter }, handled = []) {
	if (!STOPPING.includes(action) || !filter) return null;
	const given = Object.fromEntries(Object.entries(filter).filter(([, value]) => value?.length));
	const unhandled = handled.length ? { ...given, where: [...(given.where ?? []), `id NOT IN ${api.list(handled.map(row => row.id))}`] } : given;
	let found, stopped;
	try {
		[found, stopped] = await Promise.all([previewJob({ action, filter: unhandled }), api.stoppedNames()]);
	} catch (error) {
		return warning(`It is unknown whether invocations still match: ${error.message}`);
	}
	if (!found.count) return null;
	const [service, ...others] = new Set(found.groups.map(one => one.service)),
		repeats = canRepeat(action, given);
	const again = event => (event.target.closest("dialog")?.close(), jobDialog(action, given, { repeats }));
	return [
		warning(
			h("b", count(found.count, "invocation still matches", "invocations still match")),
			action === "kill" ? ". Handlers or clients may be starting new ones." : ". They are newer, or their handlers have yet to react."
		),
		h(
			"p.actions",
			actionButton("operate", `${ACTIONS[action][0]} ${repeats ? "until none is left" : "these too"}…`, again),
			// A paused service could not handle a cancellation.
			action !== "cancel" && !others.length && !stopped.includes(service) && pauseButton(service, done => done && toast(`${service} is paused`))
		)
	];
}

/** Applies an action to `rows`, which were all that matched `pairs`, and then says what still matches. */
export const performOnAll = (verb, rows, pairs) => perform(verb, rows, { remainder: () => stillMatching({ action: verb, filter: jobFilter(pairs) }, rows) });

async function jobDialog(verb, filter, { repeats = false, advised } = {}) {
	const [word, , explanation] = ACTIONS[verb],
		action = verb.replace("-as-new", "");
	let choice = null,
		counted, // The latest preview, with the key that makes a repeated submission harmless.
		previews = 0;
	try {
		if (["resume", "reset", "restart"].includes(action)) {
			const { groups } = await previewJob({ action, filter });
			choice = await deploymentField(
				groups.map(one => ({ target_service_name: one.service, pinned_deployment_id: one.deployment_id })),
				advised
			);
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
			canRepeat(action, filter) && {
				name: "repeat",
				type: "checkbox",
				value: repeats,
				label: "Keep going until none is left",
				hint: "For handlers that keep starting new invocations."
			},
			{ name: "rate", type: "select", label: "Rate", options: RATES }
		],
		async preview({ deployment, repeat, journal_only }) {
			const mine = ++previews,
				found = await previewJob({ action: journal_only ? "purge_journal" : action, filter });
			if (mine === previews) counted = { ...found, key: randomKey() };
			if (!found.count && !repeat) throw new InputError(`No matching invocation is in a state that allows ${word.toLowerCase()}.`);
			return [
				h("p", selection({ filter })),
				handlerCounts(found.groups),
				previewWarnings(found),
				deployment === "keep" && warning("They will run the same code as before, not that of the latest deployment."),
				h("p.quiet", "This bulk action runs in the cluster, and continues if you close this page.", !repeat && " Invocations created after this preview are left alone."),
				repeat && warning("It also applies to matching calls that arrive while it runs, including those of clients.")
			];
		},
		confirm: ({ repeat }) => (counted ? `${word} ${count(counted.count, "invocation")}${repeat ? " and newer ones" : ""}` : word),
		danger: ["kill", "purge", "cancel"].includes(verb),
		// The command line has no option for a text search.
		command: filter.search
			? null
			: ({ deployment, journal_only, rate, repeat }) =>
					commandLine(
						"invocations",
						action,
						...Object.entries(filter).flatMap(([name, values]) => [values].flat().map(value => [`--${name}`, name === "status" ? value.replace("-", "_") : value])),
						deployment && ["--on", deployment],
						journal_only && "--journal-only",
						repeat && "--repeat",
						rate && ["--rate", rate]
					),
		submit: ({ deployment, journal_only, rate, repeat }) =>
			api.rest(
				"POST",
				"jobs",
				{
					action: journal_only ? "purge_journal" : action,
					filter,
					deployment,
					rate,
					...(repeat ? { repeat } : { created_before_ms: counted.created_before_ms }),
					idempotency_key: counted.key
				},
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

/** Resolves to the notes on the checks of the code in the first page of a job's invocations. */
async function checksOf({ id, done }) {
	const { items } = await api.rest("GET", `jobs/${url(id)}/items?result=done&page_size=1000`);
	return [
		checkNotes(items.map(one => one.check).filter(check => check?.reason)),
		items.length < done && h("p.quiet", `The checks of the first ${number(items.length)} were read. For all, run `, h("code", commandLine("jobs", "wait", id)))
	];
}

/** Returns the first content of the dialog's result, and keeps it current until nothing is left to do or the dialog is closed. */
function followJob(job, update) {
	let remaining, notes;
	const content = error => [
		jobProgress(job),
		error && warning(`The present state is unknown: ${error.message}`),
		failures(job),
		notes,
		remaining,
		h(
			"p.actions",
			link(`jobs/${url(job.id)}`, { class: "button" }, "Open the bulk action"),
			!job.ended_at_ms && actionButton("operate", "Cancel the bulk action", () => cancelJob(job))
		)
	];
	async function refresh() {
		let error;
		try {
			job = await api.rest("GET", `jobs/${url(job.id)}`);
			if (job.state === "completed") remaining = await stillMatching(job);
			if (job.ended_at_ms && job.action === "resume" && job.deployment === "auto") notes = await checksOf(job);
		} catch (failure) {
			error = failure;
		}
		if (update(content(error)) && (!job.ended_at_ms || remaining)) setTimeout(refresh, remaining ? RECOUNT_INTERVAL_MS : FOLLOW_INTERVAL_MS);
	}
	refresh();
	return content();
}
