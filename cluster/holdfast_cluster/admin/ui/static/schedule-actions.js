// The actions on schedules: create, edit, run, pause, resume, backfill and delete.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, moment } from "./format.js";
import { actionButton, checkedJson, commandLine, failureText, formDialog, InputError, previewList, warning } from "./forms.js";
import { toast, toInvocation } from "./parts.js";

const TIMES_SHOWN = 5;
const OPTIONAL = ["start", "end", "jitter", "missed_age"];
const select = (name, label, value, options) => ({ name, label, value, type: "select", options: Object.entries(options) });

/** Returns the buttons that act on a schedule at once. `load` is called afterwards. */
export function controlButtons({ name, paused }, load) {
	const button = (label, verb, describe) => actionButton("operate", label, () => api.controlSchedule(verb, name).then(describe, failureText).then(toast).then(load));
	return [
		button("Run now", "run", ({ outcome }) => (outcome === "waits" ? `The run of ${name} waits for the active one` : `${name} was triggered`)),
		" ",
		paused ? button("Resume", "resume", () => `${name} is resumed`) : button("Pause", "pause", () => `${name} is paused`)
	];
}

/** Creates a schedule, or replaces `schedule`. Resolves to the stored schedule, or null. */
export function editSchedule(schedule) {
	const old = schedule ?? {};
	function save(values, dryRun) {
		if (schedule && schedule.input_text === null) throw new InputError("The input of this schedule is not text, so it can't be edited here.");
		const given = name => values[name].trim() || null;
		const timing = values.kind === "cron" ? { cron: values.cron, time_zone: given("time_zone") } : { every: values.every };
		const options = Object.fromEntries(OPTIONAL.map(name => [name, given(name)]));
		const fields = { name: old.name ?? values.name, target: values.target.trim(), overlap: values.overlap, missed: values.missed, ...timing, ...options };
		return api.saveSchedule(fields, given("input") && checkedJson("The input", values.input), { replace: !!schedule, dryRun });
	}
	return formDialog({
		title: schedule ? `Edit ${schedule.name}` : "Create a schedule",
		fields: ({ kind = old.every ? "every" : "cron" }) => [
			!schedule && { name: "name", label: "Name", required: true },
			{ name: "target", label: "Target", hint: "service/handler or service/key/handler", required: true, value: old.target },
			{ name: "input", label: "Input", hint: "JSON; empty for none", type: "lines", value: old.input_text },
			select("kind", "Due", kind, { cron: "By a cron expression", every: "At an interval" }),
			kind === "cron" && { name: "cron", label: "Cron expression", required: true, placeholder: "0 7 * * 1-5", value: old.cron, half: true },
			kind === "cron" && { name: "time_zone", label: "Time zone", placeholder: "UTC", value: old.time_zone, half: true },
			kind === "every" && { name: "every", label: "Interval", required: true, placeholder: "5 min", value: old.every },
			select("overlap", "If the last run is still active", old.overlap, { skip: "Skip", queue: "Queue", cancel: "Cancel it", parallel: "Run in parallel" }),
			select("missed", "Runs to catch up after an outage", old.missed, { once: "One", all: "All", none: "None" }),
			{ name: "missed_age", label: "Catch up within", hint: "such as 1h", value: old.missed_age, half: true },
			{ name: "jitter", label: "Jitter", hint: "such as 30s", value: old.jitter, half: true },
			{ name: "start", label: "Start", hint: "such as 2030-01-31T08:00", value: old.start, half: true },
			{ name: "end", label: "End", value: old.end, half: true }
		],
		async preview(values) {
			const { next, warning: caveat } = await save(values, true);
			return [
				next.length ? previewList(next.slice(0, TIMES_SHOWN).map((time, n) => [n ? "then" : "Next due", moment(time)])) : warning("It will never be due."),
				caveat && warning(caveat)
			];
		},
		confirm: schedule ? "Save" : "Create",
		submit: values => save(values, false),
		result: ({ name }) => toast(`${schedule ? "Saved" : "Created"} the schedule ${name}.`)
	});
}

export function backfillSchedule({ name, time_zone, overlap, missed_from, missed_until, skipped_from, skipped_until }) {
	let period;
	return formDialog({
		title: `Backfill ${name}`,
		explanation: `Starts a run for each time that the schedule was due in a period and had none, ${overlap === "parallel" ? "in parallel" : "one after another"}.`,
		fields: [
			{ name: "from", label: "From", hint: `2030-01-31 or 2030-01-31T08:00, in ${time_zone ?? "UTC"}`, required: true, value: skipped_from ?? missed_from },
			{ name: "until", label: "Until", hint: "inclusive; empty for now", value: skipped_until ?? missed_until },
			{ name: "again", label: "Also repeat the runs that have happened, except those still retained", type: "checkbox" }
		],
		async preview({ from, until, again }) {
			const { due, left_out } = await api.backfillSchedule(name, { from, until: until.trim() || null, again }, true);
			if (!due.length) throw new InputError("Every due time in this period has had a run.");
			period = { from: due[0], until: due.at(-1), again };
			return previewList([
				["Due times", String(due.length)],
				left_out > 0 && ["Left out as already run", String(left_out)],
				["First", moment(due[0])],
				["Last", moment(due.at(-1))]
			]);
		},
		confirm: "Backfill",
		command: () => commandLine("schedules", "backfill", name, "--from", period.from, "--until", period.until, ...(period.again ? ["--again"] : [])),
		submit: () => api.backfillSchedule(name, period, false),
		result: answer => [
			h("p", `Requested runs for ${count(answer.due.length, "due time")}.`),
			answer.invocation_id && h("p", toInvocation(answer.invocation_id, answer.outcome === "waits" ? "They wait for the active run." : "View the run that has started."))
		]
	});
}

export function deleteSchedule({ name, target, next, waiting }) {
	return formDialog({
		title: `Delete ${name}?`,
		explanation: "It is not due any more. Runs that have started continue.",
		preview: async () => previewList([["Target", target], next.length > 0 && ["Next due", moment(next[0])], waiting.length > 0 && ["Waiting runs", String(waiting.length)]]),
		confirm: "Delete",
		danger: true,
		command: () => commandLine("schedules", "delete", name),
		submit: () => api.deleteSchedule(name),
		result: () => toast(`Deleted the schedule ${name}.`)
	});
}
