// The services page: services, limits, and deployments with their unfinished invocations.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { ago, copy, empty, grid, head, icon, link, part, quiet } from "./parts.js";

export const TYPES = { Service: "service", VirtualObject: "object", Workflow: "workflow" };
const SHAPES = { up: ["completed", "up"], down: ["failed", "unreachable"], unknown: ["pending", "not contacted yet"] };
export function endpointStatus({ endpoint: { state, since_ms, failure } }) {
	const [shape, word] = SHAPES[state];
	return h("span", { class: `state ${shape}`, title: failure || null }, icon(shape), h("span", word, state === "down" && [" for ", ago(since_ms)]));
}

export default function services() {
	return {
		title: "Services",
		every: 5000,
		async load() {
			const [all, deployments, limits, open] = await Promise.all([
				api.services(),
				api.deployments(),
				api.limits(),
				api.query("SELECT target_service_name AS name, pinned_deployment_id AS id, count(*) AS n FROM sys_invocation WHERE status <> 'completed' GROUP BY 1, 2")
			]);
			const counted = { __proto__: null };
			for (const { name, id, n } of open) for (const at of [name, id ?? all.find(one => one.name === name)?.deployment_id]) counted[at] = (counted[at] ?? 0) + n;
			return { all, deployments, limits, open: counted };
		},
		view({ all, deployments, limits, open }) {
			if (!deployments.length)
				return [
					head("Services"),
					empty("No deployment is registered", "Start a process with handlers, and register its address:"),
					h("p.center", copy("holdfast deployments register 127.0.0.1:9080"))
				];
			const at = new Map(deployments.map(dp => [dp.id, dp]));
			return [
				head("Services", quiet(String(all.length))),
				h(
					"ul.services",
					all.map(({ name, ty, documentation, handlers, deployment_id, revision, public: open_to_all }) => {
						const dp = at.get(deployment_id);
						return h(
							"li",
							{ key: name },
							h("div", h("p", link(`services/${name}`, {}, h("b", name)), quiet(` ${TYPES[ty]}${open_to_all ? "" : ", private"}`)), h("p.quiet", documentation)),
							h(
								"div.handlers",
								handlers.map(one => link(`services/${name}/${one.name}`, { class: "chip", title: one.documentation }, one.name))
							),
							h("div.where", dp && endpointStatus(dp), quiet(`revision ${revision}`)),
							h(
								"div.n",
								open[name]
									? link(`invocations?status=running,ready,pending,suspended,backing-off,paused,scheduled&service=${name}`, {}, `${number(open[name])} in progress`)
									: quiet("idle")
							)
						);
					})
				),
				limits.length > 0 &&
					part(
						"Limits",
						grid(
							["Limit", "#Running", "#Concurrency", "#Rate", "#Waiting", "Next in queue"],
							limits.map(one => [
								one.name,
								h("b", one.name),
								number(one.running),
								one.at_once == null ? quiet("any") : number(one.at_once),
								one.rate,
								one.waiting ? number(one.waiting) : quiet("0"),
								one.next_since && [quiet("has waited for "), ago(one.next_since)]
							])
						)
					),
				part(
					"Deployments",
					h(
						"ul.deployments",
						[...deployments].reverse().map(dp => {
							const pinned = open[dp.id],
								old = dp.services.every(one => !one.latest);
							return h(
								"li",
								{ key: dp.id, class: dp.endpoint.state === "down" && (pinned || !old) ? "down" : "" },
								h("header", endpointStatus(dp), h("b", dp.address), h("code.quiet", dp.id)),
								h(
									"p",
									Object.entries(dp.metadata).map(([name, value]) => h("span.tag", `${name} ${value}`))
								),
								h(
									"p",
									dp.services.map((one, n) => [
										n > 0 && ", ",
										h("span", { class: one.latest ? "" : "quiet" }, one.name, one.latest ? "" : ` (revision ${one.revision}, superseded)`)
									])
								),
								h(
									"p",
									pinned
										? link(`invocations?deployment=${dp.id}&status=running,ready,pending,suspended,backing-off,paused`, {}, `${count(pinned, "invocation")} to finish`)
										: "No unfinished invocations",
									quiet(", registered ", ago(dp.created_at), " ago. "),
									old && !pinned && "It can be removed."
								),
								dp.endpoint.failure && h("p.bad", dp.endpoint.failure)
							);
						})
					)
				)
			];
		}
	};
}
