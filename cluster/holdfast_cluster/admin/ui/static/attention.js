// Renders the cluster's list of troubles. Home shows it, and the navigation counts it.
import { h } from "./dom.js";
import * as api from "./api.js";
import { applyRemedy } from "./bulk.js";
import { rollBackWorkers } from "./deployment-actions.js";
import { count, number } from "./format.js";
import { actionButton } from "./forms.js";
import { holdersOf, toQueue } from "./limits.js";
import { outage } from "./outage.js";
import { ago, coversNamespace, icon, link, quiet, richText, toObject, toReference, UNFINISHED_FILTER, url } from "./parts.js";
import { resumeButton } from "./service-pause.js";
import { actionLabel } from "./steering.js";

const MEMBERS_SHOWN = 6;
const SHAPES = { paused: ["paused", "paused"], failing: ["failed", "failed"], backing_off: ["backing-off", "backing-off"] };
const ALARM = ["warning", "failed"];
const SCHEDULE_WORDS = { schedule_blocked: " cannot be planned", schedule_failed: " failed", schedule_skipped: " skipped a run", schedule_missed: " missed runs" };
const PARTS_OF_OUTAGE = ["no_leader", "no_coordinator", "node_down", "log_unavailable"];

/** Returns whether a partition has no leader. `cluster` is null if the token may not read it. */
export const lacksLeaders = cluster => !!cluster?.partitions.some(one => !one.leader);

/** Loads what `problems` needs, which takes no leader. `onCluster` gets the cluster's health as soon as it arrives. */
export async function loadProblems(onCluster) {
	const requests = [api.troubles(), api.cluster().then(cluster => (onCluster?.(cluster), cluster))];
	const [troubles, cluster] = await Promise.all(requests.map(api.unlessForbidden));
	return { troubles: troubles?.troubles ?? [], cluster };
}

export const item = (key, [shape, tone], title, detail, side) =>
	h("li", { class: tone, key }, icon(shape), h("div", h("p", title), detail && h("p.why", detail)), h("div.side", side));
export const button = (to, label) => link(to, { class: "button" }, label);
const lasting = since => since && quiet(" for ", ago(since));
const reasonOf = text => text && h("code", { title: text }, text);

/** Renders a list item for each trouble, and one for all that make up an outage. `load` is called after an action. */
export function problems({ troubles, cluster }, load) {
	const lost = outage(cluster, button("cluster", "Cluster"));
	const others = troubles.filter(one => !(lost && PARTS_OF_OUTAGE.includes(one.kind)));
	return [...(lost ? [lost] : []), ...others.map(one => (isElsewhere(one) ? inOtherNamespace(one) : trouble(one, load)))];
}

/** Links and actions reach only this page's namespace. */
const isElsewhere = ({ namespace }) => namespace && namespace !== api.NAMESPACE;
const inOtherNamespace = one => asWorded(one, h("a.button", { href: api.rootOf(one.namespace), target: "_top" }, one.namespace), false);

/** Renders a trouble in the node's own words. */
const asWorded = ({ kind, namespace, subject, severity, summary, remedy }, side, links = true) =>
	item(`${kind} ${namespace} ${subject}`, severity === "note" ? ["pending", "pending"] : ALARM, richText(summary, links), h("span.whole", richText(remedy, links)), side);

function trouble(one, load) {
	const { kind, service, handler, invocations: n } = one;
	const lasts = lasting(one.since_ms || null),
		why = reasonOf(one.reason),
		key = `${kind} ${one.subject}`;
	if (one.source) return item(key, ALARM, ["The source ", h("b", one.source), " makes no progress", lasts], why, button("sources", "Sources"));
	if (one.schedule) {
		const title = [h("b", one.schedule), SCHEDULE_WORDS[kind], one.schedules > 1 && quiet(` (one of ${number(one.schedules)})`)];
		return item(key, ALARM, title, why, button(`schedules/${url(one.schedule)}`, "Schedule"));
	}
	switch (kind) {
		case "cluster_paused":
			return item(key, SHAPES.paused, [h("b", "The cluster is paused"), lasts], "No handler starts and no timer fires until it is resumed.", button("cluster", "Cluster"));
		case "service_paused": {
			const title = ["The service ", link(`services/${url(service)}`, {}, h("b", service)), " is paused"];
			return item(key, SHAPES.paused, title, "Its calls are accepted, and wait.", resumeButton(service, load));
		}
		case "backup_failing":
			return item(key, ALARM, h("b", "The backup is failing"), why, button("backup", "Backup"));
		case "overloaded":
			return item(key, ALARM, [h("b", service), " is overloaded and refuses new calls", lasts], why);
		case "unreachable":
			return asWorded(one, button("deployments", "Deployments"));
		case "release_crashing":
			return asWorded(one, one.previous_version && coversNamespace() ? rollBackButton(one.previous_version, load) : button("deployments", "Deployments"));
		case "mostly_failing":
			return asWorded(one, [
				button(`invocations?${new URLSearchParams({ status: "failed", cause: "failed_by_error", service, handler })}`, "Show the failures"),
				one.repair && remedyButton(one, "Reset", load)
			]);
		case "queue_stuck":
			return asWorded(one, button(`invocations?${new URLSearchParams({ status: "running" })}`, "Show what runs"));
		case "empty_beside_backup":
		case "cluster_unavailable":
			return asWorded(one);
		case "hanging":
			return asWorded(one, one.previous_version && coversNamespace() ? rollBackButton(one.previous_version, load) : button(`invocations/${one.invocation_id}`, "Show one"));
		case "saga_waiting":
		case "retry_waiting":
			return asWorded(one, button(`invocations/${one.invocation_id}`, "Show the step"));
		case "object_stuck":
			return asWorded(one, button(`invocations/${one.invocation_id}`, "Show the holder"));
		case "limit_stopped": {
			const waiting = [link(toQueue(one.limit), {}, count(n, "call waits", "calls wait")), ", the next", lasts];
			return item(key, SHAPES.paused, ["The limit ", h("b", one.limit), " is stopped"], waiting, button("limits", "Limits"));
		}
		case "limit_stuck":
			return stuckLimit(one, lasts);
		case "deadlock":
			return deadlock(one, lasts);
		case "stranded":
			return stranded(one, lasts);
		default:
			return kind in SHAPES ? handlerTrouble(one, lasts, why, load) : asWorded(one, button("cluster", "Cluster"));
	}
}

const remedyButton = ({ repair, invocations }, word, load) => actionButton("operate", actionLabel(repair.action, invocations, word), () => applyRemedy(repair).then(load));
const rollBackButton = (version, load) => actionButton("operate", `Roll back to ${version}…`, () => rollBackWorkers(version).then(load));

function deadlock({ service, handler, invocation_id, involved }, lasts) {
	const cycle = involved.slice(0, MEMBERS_SHOWN).map(one => [toReference(one), " → "]);
	const detail = h("span.whole", cycle, involved.length > MEMBERS_SHOWN ? "…" : "the first");
	return item(
		`deadlock ${invocation_id}`,
		ALARM,
		["Deadlock: ", h("b", `${service}/${handler}`), " waits for itself", lasts],
		detail,
		button(`invocations/${invocation_id}`, "Show the cycle")
	);
}

function stuckLimit(one, lasts) {
	const [holder] = one.involved;
	const detail = h("span.whole", link(toQueue(one.limit), {}, count(one.invocations, "call waits", "calls wait")), ". ", holdersOf(one));
	return item(
		`limit_stuck ${one.limit}`,
		["limits", "paused"],
		["The limit ", h("b", one.limit), " has granted no permit", lasts],
		detail,
		holder ? button(`invocations/${holder.id}`, "Show a holder") : button(`invocations/${one.invocation_id}`, "Show a waiting call")
	);
}

function stranded({ service, handler, address, deployment_id, invocations: n, invocation_id, reason }, lasts) {
	const name = `${service}/${handler}`,
		filter = new URLSearchParams({ deployment: deployment_id, service, handler });
	const to = n === 1 ? `invocations/${invocation_id}` : `invocations?${filter}&${UNFINISHED_FILTER}`;
	const title = [link(to, {}, h("b", name)), n === 1 ? " is" : `: ${number(n)} are`, " stranded on ", h("b", address), lasts];
	const why = h("span.whole", `The work can't continue ${reason}`);
	return item(`stranded ${address} ${name}`, ALARM, title, why, button("deployments", "Deployments"));
}

function handlerTrouble(one, lasts, why, load) {
	const { kind, service, handler, invocations: n, invocation_id, previous_version, repair } = one;
	const name = `${service}/${handler}`,
		filter = { ...(kind === "paused" ? { status: "paused", cause: repair ? "paused_by_error" : "held" } : { status: "backing-off" }), service, handler };
	if (repair?.filter.where.length) filter.where = repair.filter.where[0];
	const to = n === 1 && invocation_id ? `invocations/${invocation_id}` : `invocations?${new URLSearchParams(filter)}`;
	const words = {
		paused: n === 1 ? " is paused" : `: ${number(n)} are paused`,
		failing: " fails on every attempt",
		backing_off: n === 1 ? " keeps failing" : `: ${number(n)} keep failing`
	}[kind];
	const action = repair ? n > 0 && remedyButton(one, kind === "paused" ? "Resume" : "Retry now", load) : button(to, "Show");
	const rollBack = previous_version && coversNamespace() && rollBackButton(previous_version, load);
	return item(
		`${kind} ${name} ${!repair} ${one.failure_code} ${one.failed_step}`,
		SHAPES[kind] ?? ALARM,
		[link(to, {}, h("b", name)), words, lasts],
		why,
		rollBack ? [rollBack, action] : action
	);
}

/** Renders a list item for an object with a long queue, which need not be a problem. */
export function longQueue({ service_name: service, service_key: key, scope, waiting }) {
	const to = toObject(service, key, scope);
	return item(to, ["pending", "pending"], [link(to, {}, h("b", `${service}/${key}`)), ` has ${number(waiting)} queued calls`], null, button(to, "Details"));
}
