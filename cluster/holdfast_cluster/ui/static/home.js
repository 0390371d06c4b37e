// The home page: problems that need an operator, and charts of throughput, latency and failures.
import { h } from "./dom.js";
import * as api from "./api.js";
import { performOnMatching } from "./bulk.js";
import { chart } from "./chart.js";
import { count, duration, number } from "./format.js";
import { actionButton } from "./forms.js";
import { ago, choice, copy, empty, grid, head, icon, link, quiet, richText, toObject, url } from "./parts.js";
import { actionLabel } from "./steering.js";

const SPANS = [
	[15, "15 min"],
	[60, "1 hour"],
	[360, "6 hours"]
];
const SHAPES = { unreachable: ["warning", "failed"], paused: ["paused", "paused"], failing: ["failed", "failed"], backing_off: ["backing-off", "backing-off"] };
const SCHEDULE_WORDS = { schedule_blocked: " cannot be planned", schedule_failed: " failed", schedule_skipped: " skipped a run", schedule_missed: " missed runs" };

export default function home({ draw, load }) {
	let minutes = 15;

	return {
		title: "Home",
		every: 3000,
		async load() {
			const [history, { troubles }, held, deployments, cluster] = await Promise.all([
				api.history(minutes),
				api.troubles(),
				api.query("SELECT service_name, service_key, scope, waiting FROM sys_keyed_service_status WHERE waiting > 2 ORDER BY waiting DESC LIMIT 3"),
				api.deployments(),
				api.cluster()
			]);
			return { history, troubles, held, deployments, cluster };
		},
		view(data) {
			if (!data.deployments.length) return first();
			const todo = attention(data);
			return [
				head("Home"),
				h(
					"section",
					{ "aria-labelledby": "todo" },
					h("h2", { id: "todo" }, "Needs attention"),
					todo.length ? h("ul.todo", todo) : h("p.allwell", icon("completed"), "Nothing needs attention. Failures are retried, and appear here if they persist.")
				),
				h(
					"section",
					{ label: "Activity" },
					h(
						"div.row",
						h("h2", "Activity"),
						choice(
							"Time",
							SPANS,
							span => span === minutes,
							span => ((minutes = span), draw(), load())
						)
					),
					charts(data.history),
					handlers(data.history)
				)
			];
		}
	};

	function attention({ troubles, held, cluster }) {
		const item = (key, shape, tone, title, detail, ...side) =>
			h("li", { class: tone, key }, icon(shape), h("div", h("p", ...title), detail && h("p.why", ...detail)), h("div.side", ...side));
		const reported = new Set(troubles.map(one => one.service || one.address || one.source || "the cluster is paused"));
		const found = cluster.findings
			.filter(finding => finding.severity !== "note" && ![...reported].some(name => finding.message.includes(name)))
			.map(finding => item(finding.message, "warning", "failed", [finding.message], null, link("cluster", { class: "button" }, "Cluster")));
		for (const one of troubles) {
			const name = `${one.service}/${one.handler}`,
				n = one.invocations,
				[shape, tone] = SHAPES[one.kind] ?? SHAPES.unreachable;
			const lasts = one.since_ms > 0 && quiet(" for ", ago(one.since_ms)),
				why = one.reason && h("code", { title: one.reason }, one.reason);
			if (one.kind === "cluster_paused") {
				const detail = ["No handler starts and no timer fires until ", h("code", "holdfast cluster resume")];
				found.unshift(item(one.kind, ...SHAPES.paused, [h("b", "The cluster is paused"), lasts], detail));
				continue;
			}
			if (one.source) {
				found.push(item(one.source, shape, tone, [h("b", one.source), " makes no progress", lasts], [why]));
				continue;
			}
			if (one.schedule) {
				const title = [h("b", one.schedule), SCHEDULE_WORDS[one.kind], one.schedules > 1 && quiet(` (one of ${number(one.schedules)})`)];
				found.push(item(`${one.kind} ${name}`, shape, tone, title, [why], link("schedules", { class: "button" }, "Schedules")));
				continue;
			}
			if (one.kind === "overloaded") {
				found.push(item(`overloaded ${one.service}`, shape, tone, [h("b", one.service), " is overloaded and refuses new calls", lasts], [why]));
				continue;
			}
			if (one.kind === "unreachable") {
				found.push(
					item(
						one.address,
						shape,
						tone,
						[h("b", one.address), " is not responding", lasts],
						[n > 0 && `${count(n, "invocation waits", "invocations wait")} for it. `, why],
						link("services", { class: "button" }, "Services")
					)
				);
				continue;
			}
			const status = one.kind === "paused" ? "paused" : "backing-off",
				to = n === 1 && one.invocation_id ? `invocations/${one.invocation_id}` : `invocations?status=${status}&service=${url(one.service)}&handler=${url(one.handler)}`;
			const words = {
				paused: n === 1 ? " is paused" : `: ${number(n)} are paused`,
				failing: " fails on every attempt",
				backing_off: n === 1 ? " keeps failing" : `: ${number(n)} keep failing`
			}[one.kind];
			const again = () => performOnMatching("resume", Object.entries({ status, service: one.service, handler: one.handler })).then(done => done && load());
			found.push(
				item(
					`${one.kind} ${name}`,
					shape,
					tone,
					[link(to, {}, h("b", name)), words, lasts],
					[why],
					n > 0 && actionButton("operate", actionLabel("resume", n, one.kind === "paused" ? "Resume" : "Retry now"), again)
				)
			);
		}
		for (const { service_name: service, service_key: key, scope, waiting } of held) {
			const to = toObject(service, key, scope);
			found.push(item(to, "pending", "pending", [link(to, {}, h("b", `${service}/${key}`)), ` has ${number(waiting)} queued calls`], null, link(to, { class: "button" }, "Details")));
		}
		return found;
	}

	function charts({ points, step }) {
		const done = points.map(point => (point.completed * 1000) / step);
		const last = points.findLast(point => point.completed) ?? points.at(-1);
		const sum = name => points.reduce((total, point) => total + point[name], 0);
		const rate = value => `${value < 10 ? value.toFixed(1) : number(Math.round(value))}/s`;
		const share = point => (point.completed ? (100 * point.failed) / point.completed : 0);
		const percent = value => `${value.toFixed(value && value < 10 ? 1 : 0)} %`;
		const box = (name, value, more, drawing) => h("figure", h("figcaption", h("span", name), h("strong", value), h("small", more)), drawing);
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
				percent(sum("completed") ? (100 * sum("failed")) / sum("completed") : 0),
				`${number(sum("failed"))} failed`,
				chart({ name: "Failure rate", points, series: [{ values: points.map(share), bars: true }], show: percent, tone: "bad" })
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
					one.failed ? link(`invocations?status=failed&target=${url(one.target)}`, { class: "bad" }, number(one.failed)) : quiet("0")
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
