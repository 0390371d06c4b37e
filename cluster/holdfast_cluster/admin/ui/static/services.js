// The services page: each service with its handlers, its health and its unfinished invocations.
import { h } from "./dom.js";
import * as api from "./api.js";
import { troubleNotice } from "./deployment-actions.js";
import { endpointStatus } from "./deployments.js";
import { number } from "./format.js";
import { empty, head, incomplete, link, quiet, state, UNFINISHED_FILTER, url } from "./parts.js";
import { loadReleaseTroubles } from "./release-health.js";

export const TYPES = { Service: "service", VirtualObject: "object", Workflow: "workflow" };

const countOf = (unfinished, service, status) => unfinished.reduce((sum, row) => sum + (row.service === service && (!status || row.status === status) ? row.n : 0), 0);

/** Returns those of the `crashes` whose deployment has the service. */
export const crashesOf = (service, deployments, crashes) =>
	crashes.filter(crash => deployments.find(one => one.id === crash.deployment_id)?.services.some(one => one.name === service));

/** Renders the worst condition of a service. It has a tick only if its endpoint is up, no handler is failing, and no invocation is paused or backs off. */
export function serviceStatus(service, deployment, unfinished, isPaused, crashes, failures) {
	if (isPaused) return state("paused", "service paused");
	if (crashes.length) return state("failed", "crashing");
	if (deployment?.endpoint.state === "down") return endpointStatus(deployment);
	for (const status of ["paused", "backing-off"]) {
		const n = countOf(unfinished, service, status);
		if (n) return link(`invocations?service=${url(service)}&status=${status}`, {}, state(status, `${number(n)} ${status.replace("-", " ")}`));
	}
	if (failures.some(one => one.service === service)) return link("", {}, state("failed", "failing"));
	return unfinished.missing ? state("warning", "unknown") : deployment && endpointStatus(deployment);
}

export default function services({ load }) {
	return {
		title: "Services",
		every: 5000,
		load: () => Promise.all([api.services(), api.deployments(), api.unfinishedCounts(), api.stoppedNames(), loadReleaseTroubles()]),
		view([all, deployments, unfinished, stopped, { crashes, failures }]) {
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
							stopped.includes(name),
							crashesOf(name, deployments, crashes),
							failures
						)
					),
					h("div.n", n ? link(`invocations?${UNFINISHED_FILTER}&service=${name}`, {}, `${number(n)} in progress`) : quiet("idle"))
				);
			};
			const notices = crashes.filter(crash => deployments.some(one => one.id === crash.deployment_id)).map(one => troubleNotice(one, load));
			return [head("Services", quiet(String(all.length))), incomplete(unfinished), notices, h("ul.services", all.map(line))];
		}
	};
}
