// The home page: problems that need an operator, unfinished work, and charts of throughput, latency and failures.
import { h } from "./dom.js";
import * as api from "./api.js";
import { lacksLeaders, loadProblems, longQueue, openLinkedProblem, problemList, problems, tally } from "./attention.js";
import { chart } from "./chart.js";
import { clock, count, duration, number } from "./format.js";
import { warning } from "./forms.js";
import { choice, copy, empty, grid, head, icon, link, part, quiet, richText, url } from "./parts.js";
import { storedFailures } from "./stored-failures.js";
import { isFailure } from "./trouble-lines.js";
import { loadWorkload, waitingWork, workloadSections } from "./workload.js";

const COUNT_WAIT_MS = 500;
const SPANS = [
	[15, "15 min"],
	[60, "1 hour"],
	[360, "6 hours"]
];

// A cancelled or killed invocation has neither failed nor succeeded.
const errorsOf = ({ failed, cancelled }) => failed - cancelled;
const share = counts => (errorsOf(counts) ? (100 * errorsOf(counts)) / (counts.completed - counts.cancelled) : 0);

const alwaysFails = ({ kind, circumstance }) => kind === "failing" || circumstance === "always_fails";

/** Describes the failures that the rate can't show, because their invocations have not ended. Returns false if there are none. */
function failingAttempts(failures) {
	const handlers = new Set(failures.filter(alwaysFails).map(one => `${one.namespace} ${one.subject}`));
	if (handlers.size) return `Every attempt of ${count(handlers.size, "handler")} fails.`;
	const stalled = failures.reduce((sum, one) => sum + (["paused", "backing_off"].includes(one.kind) ? one.invocations : 0), 0);
	return stalled > 0 && `${count(stalled, "more call is", "more calls are")} retried or paused after failures.`;
}

export default function home({ draw, load }) {
	const stored = storedFailures(draw);
	let minutes = 15,
		workload = {},
		counting = null,
		nextCountAt = 0;

	/** Counts beside the page's other requests, and less often if that is slow. Resolves when it is done, or after a moment. */
	function recount() {
		const startedAt = Date.now();
		if (!counting && startedAt >= nextCountAt)
			counting = loadWorkload().then(found => {
				const took = Date.now() - startedAt;
				[workload, counting, nextCountAt] = [found, null, took > COUNT_WAIT_MS && !found.unfinished?.missing ? Date.now() + 3 * took : 0];
				draw();
			});
		return Promise.race([counting, new Promise(resolve => setTimeout(resolve, COUNT_WAIT_MS))]);
	}

	/** Loads the page. Without any leader, it resolves to the troubles alone, because queries would only wait. */
	const loadParts = () =>
		new Promise((resolve, reject) => {
			stored.recount();
			const problemsFound = loadProblems();
			problemsFound.then(found => found.cluster?.partitions.every(one => !one.leader) && resolve([null, found, []]), reject);
			const held = api.query("SELECT service_name, service_key, scope, waiting FROM sys_keyed_service_status WHERE waiting > 2 ORDER BY waiting DESC LIMIT 3");
			Promise.all([api.unlessForbidden(api.history(minutes)), problemsFound, held, recount()]).then(resolve, reject);
		});

	return {
		title: "Home",
		every: 3000,
		polls: true,
		drawn: openLinkedProblem,
		async load() {
			const [history, found, held] = await loadParts();
			// Only a cluster without problems can be new. The request would also wait long if partition 0 had no leader.
			const mayBeNew = !problems(found).length && !lacksLeaders(found.cluster);
			const deployments = mayBeNew ? await api.deployments().catch(error => (error.status === 503 || error.status === 0 ? null : Promise.reject(error))) : null;
			return { history, found, held, deployments };
		},
		view(data) {
			const todo = problems(data.found, workload.workers?.versions),
				failed = stored.notes(),
				waiting = [...waitingWork(workload), ...data.held.map(longQueue)];
			if (data.deployments?.length === 0 && !todo.length) return first();
			return [
				head("Home"),
				h(
					"section",
					{ "aria-labelledby": "todo" },
					h("div.tally", h("h2", { id: "todo" }, "Needs attention"), tally(todo)),
					data.found.troubles.some(one => one.kind === "cluster_paused") && h("div", { key: "paused" }, warning("The cluster is paused: no handler starts and no timer fires.")),
					todo.length
						? problemList(todo, load)
						: !failed.length && h("p.allwell", icon("completed"), "Nothing needs attention. Failures are retried, and appear here if they persist."),
					h("div.remaining", { key: "remaining" }, failed)
				),
				waiting.length > 0 && part("Waiting", h("ul.todo", waiting)),
				workloadSections(workload),
				data.history && activity(data.history, data.found.troubles.filter(isFailure))
			];
		}
	};

	function activity(history, failures) {
		const choose = span => ((minutes = span), draw(), load());
		return h(
			"section",
			{ label: "Activity" },
			h(
				"div.row",
				h("h2", "Activity"),
				choice("Time", SPANS, span => span === minutes, choose)
			),
			gaps(history),
			charts(history, failures),
			handlers(history)
		);
	}

	/** Says whose share the figures lack. Nodes count in memory. */
	function gaps({ missing_nodes, counted_since }) {
		const starts = Object.entries(counted_since).map(([name, at]) => `${name} at ${clock(at)}`);
		return [
			missing_nodes.length > 0 && warning(`These figures lack the share of ${missing_nodes.join(", ")}, which did not answer.`),
			starts.length > 0 && h("p.quiet.counted", `These figures lack what a node ran before it last started: ${starts.join(", ")}.`)
		];
	}

	function charts({ points, step }, failures) {
		const done = points.map(point => (point.completed * 1000) / step);
		const last = points.findLast(point => point.completed) ?? points.at(-1);
		const sum = name => points.reduce((total, point) => total + (point[name] ?? 0), 0);
		const rate = value => `${value < 10 ? value.toFixed(1) : number(Math.round(value))}/s`;
		const total = { completed: sum("completed"), failed: sum("failed"), cancelled: sum("cancelled") };
		const alarm = failingAttempts(failures);
		const percent = value => `${value.toFixed(value && value < 10 ? 1 : 0)} %`;
		const box = (name, value, more, ...drawing) => h("figure", h("figcaption", h("span", name), h("strong", value), h("small", more)), drawing);
		return h(
			"div.charts",
			box(
				"Completed",
				rate(done.at(-2) ?? 0),
				`${number(sum("completed"))} in total`,
				chart({ name: "Completed per second", points, series: [{ values: done, area: true }], show: rate })
			),
			box(
				"Latency",
				duration(last.p50) || "none",
				last.p99 == null ? "" : `p50; p99 is ${duration(last.p99)}`,
				chart({
					name: "Latency",
					points,
					series: [
						{ name: "p99", values: points.map(p => p.p99), dashed: true },
						{ name: "p50", values: points.map(p => p.p50) }
					],
					show: duration,
					log: true
				})
			),
			box(
				"Failed",
				failures.some(alwaysFails) ? h("span.bad", "Failing") : percent(share(total)),
				`${number(errorsOf(total))} failed for good`,
				chart({ name: "Failure rate", points, series: [{ values: points.map(share), bars: true }], show: percent, tone: "bad" }),
				alarm && h("p.bad", alarm)
			)
		);
	}

	function handlers({ handlers: all }) {
		if (!all.length) return empty("No invocations completed in this period", "Choose a longer period above, or ", link("invocations", {}, "view all invocations"), ".");
		return grid(
			["Handler", "#Completed", "#p50", "#p99", "#Failed"],
			all
				.slice(0, 8)
				.map(one => [
					one.target,
					link(`invocations?target=${url(one.target)}`, {}, one.target),
					number(one.completed),
					duration(one.p50),
					duration(one.p99),
					errorsOf(one) ? link(`invocations?status=failed&cause=failed_by_error&target=${url(one.target)}`, { class: "bad" }, number(errorsOf(one))) : quiet("0")
				])
		);
	}

	function first() {
		const step = (title, text, command) => h("li", h("h2", title), h("p", richText(text)), copy(command));
		return [
			head("The node is up"),
			h("p.lead", "Three commands from here to a function that survives crashes:"),
			h(
				"ol.steps",
				step("Serve your handlers", "The greeter from the quickstart, or any file that calls `serve([…])`.", "python app.py"),
				step("Register them with the node", "`holdfast dev app.py` does this for you.", "holdfast deployments register 127.0.0.1:9080"),
				step("Call one", "Then kill the process in the middle, restart it, and watch this page.", `curl localhost:8080/greeter/greet --json '"Ada"'`)
			)
		];
	}
}
