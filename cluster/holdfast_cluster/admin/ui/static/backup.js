// The backup page: which times the continuous backup can restore, and how far each partition's upload lags.
import { h } from "./dom.js";
import * as api from "./api.js";
import { duration, moment, number } from "./format.js";
import { actionButton, commandLine, formDialog, warning } from "./forms.js";
import { copy, empty, facts, grid, head, icon, part, quiet, richText, state } from "./parts.js";

const FLUSH_MS_MAX = 30_000;

export default function backup({ load }) {
	return {
		title: "Backup",
		every: 3000,
		polls: true,
		load: api.backup,
		view({
			enabled,
			url,
			problem,
			lag_ms,
			restorable_from_ms: from,
			restorable_until_ms: until,
			oldest_snapshot_ms: oldest,
			verified_ms: verified,
			verification_failed_ms: failed,
			omitted_blobs: omitted,
			groups
		}) {
			if (!enabled) return [head("Backup"), empty("This cluster has no backup", richText("Set `backup.url` on every node to turn the continuous backup on."))];
			return [
				head(
					"Backup",
					h("span.grow"),
					actionButton("operate", "Back up now…", () => flush().then(load))
				),
				problem
					? h("p.note.bad", icon("warning"), `The backup is failing: ${problem}`)
					: from
						? h("p.allwell", icon("completed"), "The backup is working.")
						: warning("Nothing can be restored yet: the first snapshots are being uploaded and read back."),
				Boolean(omitted) && warning(`Note that ${omitted}.`),
				facts([
					["Archive", h("code", url)],
					problem ? ["Restorable", "unknown while the backup is failing"] : from > 0 && ["Restorable", `from ${moment(from + 999)} to ${moment(until)}`],
					problem !== "" && until > 0 && ["Last record", moment(until)],
					!problem && oldest > 0 && oldest < from && ["With gaps", `from ${moment(oldest + 999)}`],
					["Lag", duration(lag_ms)],
					["Last verified", verified > 0 ? moment(verified) : quiet("never")],
					failed > verified && ["Verification failed", moment(failed)],
					["To prove that a restore works", copy("holdfast backup verify")]
				]),
				part("Partitions and logs", grid(["Name", "Uploaded by", "#Last entry", "#Lag", "Newest snapshot", "Problem"], groups.map(groupRow)))
			];
		}
	};
}

const groupRow = ({ name, node, archived_index, lag_ms, newest_snapshot_ms, problem }) => [
	name,
	state(problem ? "failed" : newest_snapshot_ms ? "completed" : "pending", name),
	node || quiet("none"),
	number(archived_index),
	duration(lag_ms),
	newest_snapshot_ms ? moment(newest_snapshot_ms) : quiet("none"),
	h("span.bad", problem)
];

function flush() {
	return formDialog({
		title: "Back up now?",
		explanation: "Waits until everything that was acknowledged so far is in the store, and was read back.",
		confirm: "Back up",
		command: () => commandLine("backup", "now"),
		async submit() {
			const [id, deadline] = [api.randomKey(), Date.now() + FLUSH_MS_MAX];
			let answer;
			do answer = await api.flushBackup(id);
			while (!answer.complete && Date.now() < deadline);
			return answer;
		},
		result: ({ complete, status }) =>
			complete ? h("p", `Everything acknowledged so far is in ${status.url}.`) : warning(`The backup is not complete: ${status.problem || "the uploads are still in progress"}.`)
	});
}
