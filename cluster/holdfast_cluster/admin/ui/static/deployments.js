// The deployments page: the endpoints that nodes dial, and the versions of workers with their connected processes.
import { h } from "./dom.js";
import * as api from "./api.js";
import { troubleNotice, FALLBACK, moveDeployment, rampWorkers, registerDeployment, removeDeployment, removeDrainedDeployments, rollBackWorkers } from "./deployment-actions.js";
import { versionName } from "./deployment-choice.js";
import { count, number } from "./format.js";
import { actionButton, warning } from "./forms.js";
import { ago, coversNamespace, empty, grid, head, icon, incomplete, link, part, quiet, state, UNFINISHED_FILTER, url } from "./parts.js";
import { freeCapacity, queuesPart } from "./queues.js";
import { failuresOn, loadReleaseTroubles } from "./release-health.js";

const SHAPES = { up: ["completed", "up"], down: ["failed", "unreachable"], unknown: ["pending", "not contacted yet"] };
export function endpointStatus({ endpoint: { state, since_ms, failure } }) {
	const [shape, word] = SHAPES[state];
	return h("span", { class: `state ${shape}`, title: failure || null }, icon(shape), h("span", word, state === "down" && since_ms > 0 && [" for ", ago(since_ms)]));
}

const isNeeded = deployment => deployment.takes_calls || deployment.pinned > 0 || deployment.stranded > 0;
const isUnused = deployment => !isNeeded(deployment);
const sharesService = (one, other) => one.services.some(({ name }) => other.services.some(each => each.name === name));

export default function deployments({ load }) {
	const button = (label, action, props) => actionButton("operate", label, () => action().then(load), props);
	const namespaceButton = (...given) => coversNamespace() && button(...given);

	return {
		title: "Deployments",
		every: 3000,
		polls: true,
		async load() {
			const [all, workers, unfinished, { crashes, failures, stranded }] = await Promise.all([
				api.deployments(),
				api.unlessForbidden(api.workers()),
				api.unfinishedCounts(),
				loadReleaseTroubles()
			]);
			const pinned = id => unfinished.reduce((sum, row) => sum + (row.deployment === id ? row.n : 0), 0);
			const isRamp = id => workers?.versions.some(one => one.deployment.id === id && one.state === "ramp");
			const queued = id => (workers?.queues ?? []).reduce((sum, queue) => sum + (queue.deployment_id === id ? queue.length : 0), 0);
			// An invocation is pinned only when it starts. Until then it counts for the latest deployment of its service.
			const unstarted = ({ services }) => unfinished.filter(row => !row.deployment && services.some(one => one.latest && one.name === row.service));
			const described = one => ({
				...one,
				pinned: pinned(one.id),
				queued: queued(one.id),
				stranded: stranded.reduce((sum, trouble) => sum + (trouble.deployment_id === one.id ? trouble.invocations : 0), 0),
				unstarted: unstarted(one).reduce((sum, row) => sum + row.n, 0),
				isRamp: isRamp(one.id),
				fallback: all.find(other => other.is_fallback && other !== one && sharesService(one, other)),
				isWayBack: [...crashes, ...failures].some(trouble => trouble.previous_version === versionName(one) && all.some(other => other.id === trouble.deployment_id)),
				trouble: crashes.find(trouble => trouble.deployment_id === one.id) ?? failuresOn(one, failures, unfinished)[0]
			});
			return { all: all.map(described).reverse(), workers, unfinished };
		},
		view({ all, workers, unfinished }) {
			const versionOf = deployment => workers?.versions.find(one => one.deployment.id === deployment.id);
			const [versions, endpoints] = [all.filter(versionOf), all.filter(one => !versionOf(one))];
			return [
				head(
					"Deployments",
					quiet(number(all.length)),
					h("span.grow"),
					all.some(isUnused) && button("Remove unused…", removeDrainedDeployments),
					versions.length > 0 && namespaceButton("Roll back…", () => rollBackWorkers()),
					namespaceButton("Register…", registerDeployment, { class: "primary" })
				),
				incomplete(unfinished),
				!all.length && empty("No deployment is registered", "Start a process with handlers and register its address, or start a worker."),
				queuesPart(workers?.queues),
				endpoints.length > 0 && part("Endpoints", h("ul.cards", endpoints.map(endpoint))),
				versions.length > 0 &&
					part(
						"Workers",
						workers.silent_nodes.length > 0 && warning(`Workers may be missing, because these nodes did not respond: ${workers.silent_nodes.join(", ")}`),
						h(
							"ul.cards.wide",
							versions.map(one => version(one, versionOf(one)))
						)
					)
			];
		}
	};

	function endpoint(deployment) {
		const {
			address,
			endpoint: { state: reachability, failure }
		} = deployment;
		return card(
			deployment,
			reachability === "down",
			[deployment.trouble && reachability !== "down" ? state("failed", "failing") : endpointStatus(deployment), h("b", address)],
			deployment.trouble && troubleNotice(deployment.trouble, load),
			failure && h("p.bad", failure),
			h(
				"footer.actions",
				namespaceButton("Move…", () => moveDeployment(deployment)),
				button("Remove…", () => removeDeployment(deployment, address))
			)
		);
	}

	function version(deployment, { version: name, workers, state: use, share, ramp, rolled_back_to: isChosen }) {
		const connected = deployment.trouble ? state("failed", `failing, ${count(workers.length, "worker")}`) : state("completed", count(workers.length, "worker"));
		const status = workers.length ? connected : state(isNeeded(deployment) ? "failed" : "pending", "no worker");
		return card(
			deployment,
			!workers.length,
			[status, h("b", name)],
			use &&
				h(
					"p",
					h("span.tag", use),
					share > 0 &&
						` It gets ${share}% of the new invocations${deployment.fallback && !deployment.isRamp ? `, except those that fall back to ${versionName(deployment.fallback)}` : ""}.`,
					deployment.is_fallback && ` ${FALLBACK}`,
					ramp < 100 && ramp !== share && ` Its share is set to ${ramp}%.`,
					isChosen && " An operator has rolled back to it."
				),
			deployment.trouble && troubleNotice(deployment.trouble, load),
			!workers.length && isNeeded(deployment) && h("p.bad", "No worker of this version is connected, so its invocations wait."),
			workers.length > 0 && grid(["Worker", "State", "Failures in a row", "SDK", "#Attempts", "#Free capacity", "#Connected for", "Nodes"], workers.map(workerRow)),
			h(
				"footer.actions",
				deployment.services.some(one => !one.latest) && namespaceButton("Make latest…", () => rollBackWorkers(name)),
				namespaceButton("Set share…", () => rampWorkers(name, ramp)),
				button("Remove…", () => removeDeployment(deployment, `version ${name}`))
			)
		);
	}
}

const STREAK_MAX = 100; // Nodes count no further.
const STREAKS_SHOWN = 3;

const streaks = (all = []) => [
	all.slice(0, STREAKS_SHOWN).map(({ failures, service, handler }) => h("div.bad", `${failures}${failures < STREAK_MAX ? "" : "+"} in ${service}/${handler}`)),
	all.length > STREAKS_SHOWN && quiet(`and in ${all.length - STREAKS_SHOWN} more`)
];

const workerRow = ({ name, stalled, draining, failure_streaks, sdk, attempts, capacity, free_capacity, connected_at_ms, nodes, relayed_nodes }) => [
	name,
	h("code", name),
	stalled ? state("failed", "stalled") : draining ? state("paused", "draining") : "connected",
	streaks(failure_streaks),
	sdk,
	number(attempts),
	freeCapacity({ capacity, free_capacity }),
	ago(connected_at_ms),
	nodes.map(node => (relayed_nodes.includes(node) ? `${node} (relayed)` : node)).join(", ")
];

/** Describes the unfinished invocations of a deployment. Queued and stranded ones may or may not have started, so the numbers overlap. */
function work({ id, pinned, queued, stranded, unstarted }) {
	const parts = [
		pinned > 0 && link(`invocations?deployment=${id}&${UNFINISHED_FILTER}`, {}, `${count(pinned, "invocation")} to finish`),
		stranded > 0 && link("", { class: "bad", title: "Home says why" }, `${number(stranded)} stranded`),
		queued > 0 && `${number(queued)} queued`,
		unstarted > queued && `${number(unstarted)} not started yet`
	].filter(Boolean);
	return parts.length ? parts.map((each, n) => [n > 0 && ", ", each]) : "No unfinished invocations";
}

function card(deployment, isDown, title, ...more) {
	const { id, metadata, services, created_at, trouble } = deployment;
	return h(
		"li",
		{ key: id, class: trouble || (isDown && isNeeded(deployment)) ? "down" : null },
		h("header", title, h("code.quiet", id)),
		Object.keys(metadata).length > 0 &&
			h(
				"p",
				Object.entries(metadata).map(([name, value]) => h("span.tag", `${name} ${value}`))
			),
		h(
			"p",
			services.map((one, n) => [
				n > 0 && ", ",
				one.latest || deployment.isRamp ? link(`services/${url(one.name)}`, {}, one.name) : quiet(`${one.name} (revision ${one.revision}, superseded)`)
			])
		),
		h(
			"p",
			work(deployment),
			quiet(", registered ", ago(created_at), " ago. "),
			deployment.isWayBack ? "A rollback would return to it." : isUnused(deployment) && "It can be removed."
		),
		more
	);
}
