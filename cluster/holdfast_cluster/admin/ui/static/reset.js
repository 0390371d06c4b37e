// The dialog that resets one invocation. Its preview is the node's own dry run.
import { h } from "./dom.js";
import * as api from "./api.js";
import { commandLine, formDialog, previewList, warning } from "./forms.js";
import { advice } from "./parts.js";

const names = steps => steps.join(", ") || "nothing";
const ONLY_FAILED = { name: "only_failed", type: "checkbox", label: "Only the failed steps", hint: "Keep the parallel steps that succeeded. Later steps run again." };

/** Resolves to a warning if another run has taken over this one's work. The preview of a reset would search for more. */
export const restartWarning = row =>
	api.rest("POST", "jobs/preview", { action: "restart", ids: [row.id] }).then(
		({ restart_warning: text }) => text && warning(advice(`${text[0].toUpperCase()}${text.slice(1)}.`)),
		error => warning(`Whether it was restarted is not known: ${error.message}`)
	);

/** `lane` is the line of the timeline to start from; without it, the node chooses. Resolves to the response, or null. */
export function resetDialog(row, choice, lane) {
	const idempotency_key = api.randomKey(),
		from_step = lane ? String(lane.index) : "";
	return formDialog({
		title: lane ? `Reset from ${lane.name || "here"}?` : `Reset ${row.target}?`,
		explanation: "It runs again under the same id, and keeps the results of earlier steps. This run stays visible as an earlier run.",
		fields: [...choice.fields, ...(lane ? [] : [ONLY_FAILED]), { name: "force", type: "checkbox", label: "Force", hint: "Reset although Holdfast can't tell that it is safe." }],
		async preview({ deployment, only_failed, force }) {
			const plan = await api.reset(row.id, { from_step, deployment, force, dry_run: true }, only_failed);
			return [
				previewList([
					["Kept", names(plan.kept)],
					["Not kept", names(plan.repeated_steps)]
				]),
				plan.new_references && h("p", "Work was undone, so ctx.uuid() gives new values from here on."),
				plan.warnings.map(text => warning(advice(text))),
				await restartWarning(row),
				choice.advice?.(deployment)
			];
		},
		confirm: "Reset",
		command: ({ deployment, only_failed, force }) =>
			commandLine("invocations", "reset", row.id, from_step && ["--from", from_step], only_failed && "--only-failed", deployment && ["--on", deployment], force && "--force"),
		submit: ({ deployment, only_failed, force }) => api.reset(row.id, { from_step, deployment, force, idempotency_key }, only_failed)
	});
}
