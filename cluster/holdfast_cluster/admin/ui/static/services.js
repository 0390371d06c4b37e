// The services page: each service with its handlers, its health and its unfinished invocations.
import { h } from "./dom.js";
import * as api from "./api.js";
import { endpointStatus } from "./deployments.js";
import { number } from "./format.js";
import { empty, head, incomplete, link, quiet, state, UNFINISHED_FILTER, url } from "./parts.js";

export const TYPES = { Service: "service", VirtualObject: "object", Workflow: "workflow" };

const countOf = (unfinished, service, status) => unfinished.reduce((sum, row) => sum + (row.service === service && (!status || row.status === status) ? row.n : 0), 0);

/** Renders the worst condition of a service. It has a tick only if its endpoint is up and no invocation is paused or backs off. */
export function serviceStatus(service, deployment, unfinished, isPaused) {
	if (isPaused) return state("paused", "service paused");
	if (deployment?.endpoint.state === "down") return endpointStatus(deployment);
	for (const status of ["paused", "backing-off"]) {
		const n = countOf(unfinished, service, status);
		if (n) return link(`invocations?service=${url(service)}&status=${status}`, {}, state(status, `${number(n)} ${status.replace("-", " ")}`));
	}
	return unfinished.missing ? state("warning", "unknown") : deployment && endpointStatus(deployment);
}

export default function services() {
	return {
		title: "Services",
		every: 5000,
		load: () => Promise.all([api.services(), api.deployments(), api.unfinishedCounts(), api.stoppedNames()]),
		view([all, deployments, unfinished, stopped]) {
			if (!all.length) return [head("Services"), empty("No service is registered", "Start a process with handlers, and ", link("deployments", {}, "register its address"), ".")];
			const line = ({ name, ty, documentation, handlers, deployment_id, revision, public: isPublic }) => {
				const n = countOf(unfinished, name);
				return h(
					"li",
					{ key: name },
					h("div", h("p", link(`services/${name}`, {}, h("b", name)), quiet(` ${TYPES[ty]}, revision ${revision}${isPublic ? "" : ", private"}`)), h("p.quiet", documentation)),
					h(
						"div.handlers",
						handlers.map(one => link(`services/${name}/${one.name}`, { class: "chip", title: one.documentation }, one.name))
					),
					h(
						"div.where",
						serviceStatus(
							name,
							deployments.find(one => one.id === deployment_id),
							unfinished,
							stopped.includes(name)
						)
					),
					h("div.n", n ? link(`invocations?${UNFINISHED_FILTER}&service=${name}`, {}, `${number(n)} in progress`) : quiet("idle"))
				);
			};
			return [head("Services", quiet(String(all.length))), incomplete(unfinished), h("ul.services", all.map(line))];
		}
	};
}
