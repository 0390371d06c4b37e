// What an opened trouble offers: the buttons that repair it, and links to the pages that show more.
import { h } from "./dom.js";
import * as api from "./api.js";
import { applyRemedy } from "./bulk.js";
import { rollBackWorkers } from "./deployment-actions.js";
import { actionButton } from "./forms.js";
import { PAUSING_JOBS } from "./hold.js";
import { toQueue } from "./limits.js";
import { coversNamespace, currentNamespace, UNFINISHED_FILTER, url } from "./parts.js";
import { resumeButton } from "./service-pause.js";
import { actionLabel } from "./steering.js";
import { isFailure } from "./trouble-lines.js";

const REPAIRS = { paused: "Resume", failing: "Retry now", backing_off: "Retry now", mostly_failing: "Reset" };

/** Returns whether a trouble is in another namespace than this page, whose requests reach only its own. */
export const isElsewhere = ({ namespace }) => !!namespace && namespace !== currentNamespace();

/** Renders the buttons and links of the trouble with this `key`. `load` is called after an action. */
export function actionsOf(trouble, key, load) {
	const isForeign = isElsewhere(trouble),
		namespace = isForeign ? trouble.namespace : api.NAMESPACE;
	const toPage = ([label, to]) => h("a.button", { href: api.pageUrl(to, namespace), target: isForeign && "_top" }, label);
	const toOwnHome = repair => toPage([`${repair.textContent.replace(/…$/, "")} in ${namespace}…`, `#${url(key)}`]);
	const repairs = repairsOf(trouble, load).map(repair => (isForeign ? toOwnHome(repair) : repair));
	repairs[0]?.classList.add("primary");
	return [repairs, Object.entries({ ...pagesOf(trouble), ...(isFailure(trouble) && { "Deployments and workers": "deployments" }) }).map(toPage)];
}

function repairsOf({ kind, service, invocations, repair, previous_version: previous }, load) {
	return [
		previous && coversNamespace() && actionButton("operate", `Roll back to ${previous}…`, () => rollBackWorkers(previous).then(load)),
		repair && kind in REPAIRS && invocations > 0 && actionButton("operate", actionLabel(repair.action, invocations, REPAIRS[kind]), () => applyRemedy(repair).then(load)),
		kind === "service_paused" && resumeButton(service, load)
	].filter(Boolean);
}

/** Returns the paths of the pages that say more about a trouble, by their labels. */
function pagesOf({ kind, circumstance, service, handler, source, schedule, limit, involved, deployment_id, invocations, invocation_id, repair }) {
	const first = `invocations/${invocation_id}`,
		where = repair?.filter?.where[0],
		target = repair?.filter?.attribute?.[0];
	const list = filter => `invocations?${new URLSearchParams({ ...filter, service, handler, ...(where && { where }), ...(target && { target }) })}`;
	const calls = all => (invocations === 1 && invocation_id ? { "Show the call": first } : { "Show the calls": all });
	const holders = { "Audit log of pauses": "audit?operation=PauseInvocation", "Audit log of bulk pauses": PAUSING_JOBS };
	if (source) return { Sources: "sources" };
	if (schedule) return { Schedule: `schedules/${url(schedule)}` };
	switch (kind) {
		case "paused":
			return circumstance === "by_operator" ? { ...calls(list({ status: "paused", cause: "held" })), ...holders } : calls(list({ status: "paused", cause: "paused_by_error" }));
		case "failing":
		case "backing_off":
			return calls(list({ status: "backing-off" }));
		case "mostly_failing":
			return { "Show the failures": list({ status: "failed", cause: "failed_by_error" }) };
		case "stranded":
			if (circumstance === "not_deployed") return { ...calls(list({ status: "backing-off,pending" })), Deployments: "deployments" };
			return { ...calls(`${list({ deployment: deployment_id })}&${UNFINISHED_FILTER}`), Deployments: "deployments" };
		case "service_paused":
			return { Service: `services/${url(service)}`, "Audit log": "audit?operation=PauseService" };
		case "overloaded":
			return { Service: `services/${url(service)}` };
		case "backup_failing":
			return { Backup: "backup" };
		case "unreachable":
		case "release_crashing":
			return { Deployments: "deployments" };
		case "queue_stuck":
			return { "Show what runs": "invocations?status=running" };
		case "hanging":
		case "set_aside":
		case "dropped_start":
			return { "Show one": first };
		case "saga_waiting":
		case "retry_waiting":
			return { "Show the step": first };
		case "object_stuck":
			return { "Show the holder": first };
		case "deadlock":
			return { "Show the cycle": first };
		case "limit_stopped":
			return { Limits: "limits", "Show the waiting calls": toQueue(limit) };
		case "limit_stuck":
			return { ...(involved.length > 0 && { "Show a holder": `invocations/${involved[0].id}` }), "Show the waiting calls": toQueue(limit) };
		case "empty_beside_backup":
		case "cluster_unavailable":
			return {};
		default:
			return { Cluster: "cluster" };
	}
}
