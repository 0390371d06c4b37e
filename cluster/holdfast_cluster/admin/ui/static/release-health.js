// Finds the troubles that deny a deployment or a service its green tick.
import * as api from "./api.js";
import { currentNamespace } from "./parts.js";
import { isFailure } from "./trouble-lines.js";

/** Resolves to the troubles of the deployments that keep crashing or have stranded work, and to those of this namespace's handlers that fail. */
export async function loadReleaseTroubles() {
	const all = (await api.unlessForbidden(api.troubles()))?.troubles ?? [];
	return {
		crashes: all.filter(one => one.kind === "release_crashing"),
		stranded: all.filter(one => one.kind === "stranded"),
		failures: all.filter(one => isFailure(one) && (one.namespace || "default") === currentNamespace())
	};
}

/** Returns the `failures` that happen on a deployment. After a restart, nodes don't know that, so it follows from where the work is. */
export function failuresOn({ id, services }, failures, unfinished) {
	const hasStalled = service => unfinished.some(row => row.deployment === id && row.service === service && ["paused", "backing-off"].includes(row.status));
	const isLatest = service => services.some(one => one.latest && one.name === service);
	return failures.filter(({ deployment_id, severity, kind, service }) =>
		deployment_id ? deployment_id === id : severity === "error" && (hasStalled(service) || (kind !== "paused" && isLatest(service)))
	);
}
