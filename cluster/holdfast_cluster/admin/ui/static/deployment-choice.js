// The choice of the deployment on which invocations resume or restart. The latest is suggested if it differs.
import * as api from "./api.js";

/** Returns the name of a version of workers, or undefined for an endpoint. */
export const versionName = deployment => deployment && /^worker:\/\/(.+)/s.exec(deployment.address)?.[1];

/** Adds the deployments of some invocations to the map `known`, by id. One that has been removed maps to undefined. */
export async function learnDeployments(known, rows) {
	const ids = rows.map(row => row.pinned_deployment_id).filter(id => id && !known.has(id));
	const all = ids.length ? await api.deployments() : [];
	for (const id of ids)
		known.set(
			id,
			all.find(one => one.id === id)
		);
}

const describe = deployment => `${deployment.address} (${deployment.id})`;

/**
 * Resolves to a field "deployment" for `formDialog`, whose value is keep, latest, auto or an id, or to null if there is no choice.
 *
 * `rows` have the columns target_service_name and pinned_deployment_id; one row for each combination is enough. The
 * field's `superseded` lists the rows that are not on the latest deployment of their service. `advised` is a remedy's choice.
 */
export async function deploymentField(rows, advised) {
	const deployments = await api.deployments();
	const services = [...new Set(rows.map(row => row.target_service_name))];
	const offers = (deployment, service) => deployment.services.find(one => one.name === service);
	const latestOf = service => deployments.find(deployment => offers(deployment, service)?.latest);
	const superseded = rows.filter(row => {
		const latest = latestOf(row.target_service_name);
		return row.pinned_deployment_id && latest && latest.id !== row.pinned_deployment_id;
	});
	const only = ids => (new Set(ids).size === 1 ? deployments.find(deployment => deployment.id === ids[0]) : null);
	const current = only(rows.map(row => row.pinned_deployment_id)),
		latest = only(services.map(service => latestOf(service)?.id));
	const others = deployments.filter(one => one !== current && one !== latest && services.every(service => offers(one, service)));
	if (!superseded.length && !others.length) return null;
	const options = [
		advised === "auto" && ["auto", "The latest if its code fits, except for pinned work and that of a canary"],
		["latest", latest ? `Latest: ${describe(latest)}` : "The latest of each service"],
		superseded.length > 0 && ["keep", current ? `Same as before: ${describe(current)}` : "The same as before"],
		...others.reverse().map(one => [one.id, `Earlier: ${describe(one)}`])
	];
	return { name: "deployment", label: "Deployment", type: "select", options: options.filter(Boolean), superseded };
}
