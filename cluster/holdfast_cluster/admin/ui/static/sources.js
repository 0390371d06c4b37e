// The sources page: Kafka subscriptions and outbox tables, with their lag and the processes that read them.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { actionButton, commandLine, formDialog, previewList } from "./forms.js";
import { ago, empty, grid, head, quiet, richText, state, toast } from "./parts.js";

const SHAPES = { reading: "completed", awaited: "pending", blocked: "failed", silent: "failed" };

export default function sources({ load }) {
	const row = source => [
		source.name,
		[h("b", source.name), source.problem && h("p.bad", source.problem)],
		[state(SHAPES[source.status], source.status), source.since_ms > 0 && quiet(" for ", ago(source.since_ms))],
		source.lag == null ? quiet("unknown") : number(source.lag),
		source.processes.length ? source.processes.map(process => h("p", process)) : quiet("none"),
		!source.processes.length && !source.stored_subscription && actionButton("operate", "Forget…", () => forget(source).then(load))
	];
	return {
		title: "Sources",
		every: 2000,
		polls: true,
		load: api.sources,
		view: all => [
			head("Sources", quiet(number(all.length))),
			all.length
				? [grid(["Source", "State", "#Lag", "Processes", "#"], all.map(row)), h("p.quiet", "The lag is the number of records that have no invocation yet.")]
				: empty("There are no sources", richText("A source appears here once `holdfast kafka` or `holdfast outbox` reads it."))
		]
	};
}

function forget({ name, problem }) {
	return formDialog({
		title: "Forget this source?",
		explanation: "It is not reported as silent any more. No offsets or records are deleted, and it is listed again as soon as a process reads it.",
		preview: () => api.forgetSource(name, true).then(() => previewList([["Source", name], problem && ["Problem", problem]])),
		confirm: "Forget",
		command: () => commandLine("sources", "forget", name),
		submit: () => api.forgetSource(name, false),
		result: () => toast(`Forgot the source ${name}.`)
	});
}
