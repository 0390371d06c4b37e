// The actions on chosen invocations: resume, pause, reset, restart, purge, cancel and kill.
import { h } from "./dom.js";
import * as api from "./api.js";
import { deploymentField } from "./deployment-choice.js";
import { count, number } from "./format.js";
import { commandLine, failureText, formDialog, InputError, previewList, warning } from "./forms.js";
import { advice, richText, state, stateOf, toast, toInvocation } from "./parts.js";
import { resetDialog, restartWarning } from "./reset.js";

const STARTED = ["running", "ready", "backing-off", "suspended"];
const UNFINISHED = [...STARTED, "pending", "scheduled", "paused"];
const ENDED = ["completed", "failed"];

/** The actions by their verb in the REST routes: [label, states that allow it, explanation, past tense]. */
export const ACTIONS = {
	resume: ["Resume", ["paused", "backing-off", "suspended"], "The next attempt starts now. Finished steps do not run again.", "Resumed"],
	pause: [
		"Pause",
		STARTED,
		"Each is held until it is resumed. A running handler pauses at its next wait. Open calls are not held, and go on; the page of a held invocation lists them.",
		"Asked to pause"
	],
	reset: [
		"Reset",
		["failed", "paused"],
		"Each runs again under its own id, from what has failed. Finished steps are kept, but those that a saga has undone run again. A Django task starts at its first line. A cancellation is dropped, and the work goes on.",
		"Reset"
	],
	"restart-as-new": ["Restart", ENDED, "Starts a new invocation with the same input. All steps run again, and state is not rolled back.", "Restarted"],
	purge: ["Purge", ENDED, "Removes the journal, the result and a workflow's state. A later call with the same key starts a new run.", "Purged"],
	cancel: ["Cancel", UNFINISHED, "The handler is notified and may clean up. Its callees are cancelled first.", "Asked to cancel"],
	kill: ["Kill", UNFINISHED, "Ends the invocation immediately: no code runs to clean up. Its callees are killed too.", "Killed"]
};
const FOLLOW_INTERVAL_MS = 700;
const FAILURES_SHOWN = 3;

const resumingSuspended = choice =>
	"A suspended invocation only replays its journal and goes on waiting: this ends no sleep or other wait. " +
	(choice.fields.some(Boolean) ? "Use it to move the invocation to the deployment that you choose." : "It could move to another deployment that way, but there is none.");

/** Pausing an invocation that an error has paused holds it. */
export const allows = (verb, row) => ACTIONS[verb][1].includes(stateOf(row)) || (verb === "pause" && row.detailed_status === "paused_by_error");

/** Pausing one invocation is reversible and needs no confirmation. The labels of other actions end in "…". */
const needsConfirmation = (verb, n) => n > 1 || verb !== "pause";
export const actionLabel = (verb, n, word = ACTIONS[verb][0]) => word + (needsConfirmation(verb, n) ? "…" : "");

/**
 * Previews an action on `rows`, performs it, and shows what happened. Resolves to the node's response, or null.
 * `remainder` is optional and async. It renders what is left to do afterwards, if anything is.
 * A remedy passes its `deployment`, and `reselect`, which resolves to the rows that still have its cause.
 */
export async function perform(verb, rows, { remainder, deployment: advised, reselect } = {}) {
	const [word, , explanation, past] = ACTIONS[verb];
	const fit = rows.filter(row => allows(verb, row)),
		ids = fit.map(row => row.id);
	if (!fit.length) return toast(`Nothing was changed: no invocation is in a state that allows ${word.toLowerCase()}`) ?? null;
	const holds = verb === "pause" && fit.some(row => row.status === "paused");
	if (!needsConfirmation(verb, rows.length)) return pauseAtOnce(ids, holds);
	const choice = ["resume", "reset", "restart-as-new"].includes(verb) ? await choiceOfDeployment(fit, advised) : { fields: [] };
	if (!choice) return null;
	if (verb === "reset" && rows.length === 1) return resetDialog(rows[0], choice);
	const groups = Map.groupBy(fit, row => `${row.target_service_name}/${row.target_handler_name}`);
	const leftOut = rows.length - fit.length;
	const mayRestartDjangoTask = verb === "restart-as-new" && fit[0].target_handler_name === "run";
	return formDialog({
		title: rows.length === 1 ? `${word} ${rows[0].target}?` : `${word} ${count(fit.length, "invocation")}`,
		explanation: verb === "resume" && fit.some(row => row.status === "suspended") ? `${explanation} ${resumingSuspended(choice)}` : explanation,
		fields: [...choice.fields, verb === "purge" && { name: "journal_only", type: "checkbox", label: "Only the journal", hint: "The result still answers calls." }],
		preview: async values => [
			rows.length > 1 && previewList([...groups].map(([name, all]) => [name, number(all.length)])),
			leftOut > 0 && warning(`${count(leftOut, "is", "are")} left out: ${leftOut === 1 ? "its" : "their"} state does not allow it.`),
			rows.length > 1 || mayRestartDjangoTask
				? await consequences(values.journal_only ? "purge_journal" : verb.replace("-as-new", ""), ids)
				: verb === "restart-as-new" && (await restartWarning(fit[0])),
			choice.advice?.(values.deployment)
		],
		confirm: fit.length === 1 ? word : `${word} ${count(fit.length, "invocation")}`,
		danger: ["kill", "purge", "cancel"].includes(verb),
		command: ({ deployment, journal_only }) =>
			commandLine("invocations", verb.replace("-as-new", ""), ids.length === 1 ? ids : "ID...", deployment && ["--on", deployment], journal_only && "--journal-only"),
		async submit({ deployment, journal_only }) {
			const still = reselect ? (await reselect(ids)).map(row => row.id) : ids;
			if (!still.length) throw new InputError("Nothing was changed: none of them has this cause any more.");
			return { ...(await api.act(journal_only ? "purge-journal" : verb, still, { deployment, holds })), left: await remainder?.() };
		},
		result({ succeeded, failed, checks = [], left }, update) {
			const summary = `${past} ${count(succeeded.length, "invocation")}.`;
			const isFinal = verb === "kill" || verb === "purge";
			if (isFinal && !failed.length && !left) return toast(summary);
			const report = [h("p", summary), left, refusals(failed), checkNotes(checks)];
			return isFinal || !succeeded.length
				? report
				: follow(
						succeeded.map(one => one.new_invocation_id ?? one),
						report,
						update
					);
		}
	});
}

export const previewWarnings = ({ warnings }) => warnings.map(text => warning(advice(`${text[0].toUpperCase()}${text.slice(1)}.`)));
const consequences = (action, ids) =>
	api.rest("POST", "jobs/preview", { action, ids }).then(previewWarnings, error => warning(`It is unknown how many were cancelled or held: ${error.message}`));

/** Resets an invocation from a line of its timeline. Resolves to the node's response, or null. */
export async function resetFrom(row, lane) {
	const choice = await choiceOfDeployment([row]);
	return choice && resetDialog(row, choice, lane);
}

/** Restarts a completed invocation with the journal entries before `index`. Resolves to the new id, or null. */
export async function restartFrom(row, { index, name }) {
	const choice = await choiceOfDeployment([row]);
	if (!choice) return null;
	return formDialog({
		title: `Restart from ${name || "here"}?`,
		explanation: "A new invocation starts with the journal entries before this line. Steps from here on run again, and see another ctx.id.",
		fields: choice.fields,
		preview: async values => [await restartWarning(row), choice.advice(values.deployment)],
		confirm: "Restart",
		command: ({ deployment }) => commandLine("invocations", "restart", row.id, "--keep-through", String(index - 1), deployment && ["--on", deployment]),
		submit: async ({ deployment }) => (await api.restartFrom(row.id, index, deployment)).new_invocation_id
	});
}

async function pauseAtOnce(ids, holds) {
	try {
		const answer = await api.act("pause", ids, { holds });
		toast(answer.failed[0]?.error ?? `${holds ? "It is held, so remedies leave it paused." : "Asked to pause. A running handler pauses at its next wait."} Any open calls go on.`);
		return answer;
	} catch (error) {
		toast(failureText(error));
		return null;
	}
}

/** Resolves to the dialog's fields and a function that explains the chosen value, or to null after an error. */
async function choiceOfDeployment(rows, advised) {
	let field;
	try {
		field = await deploymentField(rows, advised);
	} catch (error) {
		toast(`Nothing was changed: ${error.message}`);
		return null;
	}
	const which = field?.superseded.length === rows.length ? (rows.length === 1 ? "It" : "They") : `${field?.superseded.length} of them`;
	function adviceOn(chosen) {
		if (!field?.superseded.length) return null;
		if (chosen === "keep") return warning(`${which} will run the same code as before, not that of the latest deployment.`);
		return h("p.quiet", `${which} ran on a deployment that is not the latest. The chosen code must perform the steps that are kept in the journal.`);
	}
	return { fields: [field], advice: adviceOn };
}

/** What the results of a check of the code mean for an invocation that was resumed on "auto". The other results need no note. */
const CHECK_NOTES = {
	differs: "resumed without a move, because the latest code differs",
	unanswered: "resumed without a move, because the check of the latest code got no answer",
	unsupported: "moved to the latest code without a check"
};

export function checkNotes(checks) {
	return [...Map.groupBy(checks, one => one.result)].map(([result, all]) =>
		warning(`${count(all.length, "was", "were")} ${CHECK_NOTES[result]}: `, h("code", all[0].reason), result !== "unsupported" && " Choosing Latest skips the check.")
	);
}

function refusals(failed) {
	return [
		failed.slice(0, FAILURES_SHOWN).map(one => warning(richText(one.error))),
		failed.length > FAILURES_SHOWN && h("p.quiet", `${number(failed.length)} requests failed in all.`)
	];
}

/** Returns the first content of a dialog's result: `report`, followed by the state of the invocations, which is kept current. */
export function follow(ids, report, update) {
	async function refresh() {
		let progress;
		try {
			progress = progressOf(ids, ...(await Promise.all([api.invocations(`id IN ${api.list(ids)}`), api.deployments()])));
		} catch (error) {
			progress = warning(`The present state is unknown: ${error.message}`);
		}
		if (update([report, progress])) setTimeout(refresh, FOLLOW_INTERVAL_MS);
	}
	refresh();
	return [report, h("p.quiet", "Checking…")];
}

function progressOf(ids, rows, deployments) {
	const addressOf = id => deployments.find(one => one.id === id)?.address ?? id;
	const groups = [...Map.groupBy(rows, row => `${stateOf(row)} ${row.pinned_deployment_id}`).values()];
	const failureOf = row => row.completion_failure ?? (["paused", "backing-off"].includes(row.status) ? row.last_failure : null);
	const failures = [...new Set(rows.map(failureOf).filter(Boolean))];
	return [
		h("p.quiet", "Now:"),
		previewList([
			...groups.map(([first, ...others]) => [
				[state(stateOf(first)), first.pinned_deployment_id && h("span.quiet", ` on ${addressOf(first.pinned_deployment_id)}`)],
				others.length ? number(others.length + 1) : toInvocation(first.id, "View")
			]),
			rows.length < ids.length && [rows.missing ? "unknown, without a leader" : "no longer retained", number(ids.length - rows.length)]
		]),
		failures.slice(0, FAILURES_SHOWN).map(failure => h("p.bad", h("code", failure)))
	];
}
