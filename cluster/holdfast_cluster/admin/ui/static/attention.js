// Renders the cluster's list of troubles. Home shows it, and the navigation counts it.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { holdersOf } from "./limits.js";
import { outageOf } from "./outage.js";
import { adviceWithCommands, ago, icon, link, quiet, toObject, toReference, url } from "./parts.js";
import { actionsOf, isElsewhere } from "./trouble-actions.js";
import { isFailure, LEVELS, lineOf, withLocalNames } from "./trouble-lines.js";

const MEMBERS_SHOWN = 6;
const SHAPES = { error: "failed", warning: "warning", hold: "paused", note: "pending" };
const QUOTED_CHARACTERS_MAX = 200; // A summary cuts off a longer reason.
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

/** Returns a line for each trouble, and one for all that make up an outage. Errors come first. `versions` has the workers of this namespace. */
export function problems({ troubles, cluster }, versions = []) {
	const outage = outageOf(cluster);
	const isPart = one => outage && PARTS_OF_OUTAGE.includes(one.kind);
	const lines = troubles.filter(one => !isPart(one)).map(one => troubleLine(one, versions));
	if (outage) lines.unshift(outageLine(outage, troubles));
	return lines.sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
}

/** A handler has one trouble for its held calls, and one for each cause that has paused calls or makes them back off. */
function keyOf({ kind, namespace, subject, circumstance, failure_code, failed_step }) {
	const cause = circumstance === "by_operator" ? ["held"] : ["paused", "backing_off"].includes(kind) ? [failure_code, failed_step] : [];
	return [kind, namespace, subject, ...cause].join(" ");
}

function troubleLine(trouble, versions) {
	const { namespace, invocations, since_ms, summary, reason, remedy } = trouble,
		key = keyOf(trouble);
	const explain = load => [
		h("p", summary),
		reason.length > QUOTED_CHARACTERS_MAX && !summary.includes(reason) && h("pre", { key: "reason" }, reason),
		!isElsewhere(trouble) && involvedIn(trouble),
		!isElsewhere(trouble) && isFailure(trouble) && failingWorkers(withLocalNames(trouble), versions),
		h("div.advice", { key: "advice" }, h("h3", "What to do"), adviceWithCommands(remedy)),
		h("div.actions", { key: "actions" }, actionsOf(withLocalNames(trouble), key, load))
	];
	return { ...lineOf(trouble), key, namespace: isElsewhere(trouble) && namespace, invocations, since_ms, explain };
}

const outageLine = ({ names, effect, remedy }, troubles) => ({
	key: "outage",
	level: "error",
	subject: names,
	condition: effect,
	since_ms: troubles.find(one => one.kind === "no_leader")?.since_ms,
	explain: () => [h("p", `${names} ${effect}. `, remedy), h("div.actions", button("cluster", "Cluster"))]
});

function involvedIn({ kind, involved }) {
	if (kind === "limit_stuck") return h("p.whole", holdersOf({ involved }));
	const cycle = involved.slice(0, MEMBERS_SHOWN).map(one => [toReference(one), " → "]);
	return kind === "deadlock" && h("p.whole", cycle, involved.length > MEMBERS_SHOWN ? "…" : "the first");
}

/** Names the workers on which a handler fails repeatedly, so that one with a wrong setting stands out. */
function failingWorkers({ service, handler }, versions) {
	const fails = worker => worker.failure_streaks?.some(one => one.service === service && one.handler === handler);
	return versions.map(({ version, workers }) => {
		const names = workers.filter(fails).map(worker => worker.name);
		const share = link("deployments", {}, `${number(names.length)} of ${count(workers.length, "worker")} of ${version}`);
		return (
			names.length > 0 &&
			h("p.whole", { key: `workers ${version}` }, "It has failures in a row on ", share, `: ${names.slice(0, MEMBERS_SHOWN).join(", ")}`, names.length > MEMBERS_SHOWN && ", …")
		);
	});
}

const badge = (level, text) => h("span", { class: `level is-${level}` }, icon(SHAPES[level]), text);

/** Renders how many of the `problems` there are of each level. */
export const tally = lines => [...Map.groupBy(lines, line => line.level)].map(([level, own]) => badge(level, count(own.length, level)));

/** Renders the `problems`, each as a line that opens. `load` is called after an action. */
export const problemList = (lines, load) =>
	h(
		"ul.todo.troubles",
		lines.map(line => h("li", { key: line.key, class: `is-${line.level}` }, h("details", summaryOf(line), h("div.opened", line.explain(load)))))
	);

const summaryOf = ({ level, namespace, subject, condition, detail, invocations, since_ms }) =>
	h(
		"summary",
		badge(level, level),
		h("span.subject", { title: subject }, namespace && quiet(namespace, " "), h("b", subject)),
		h("span.condition", condition, detail && [": ", h("bdi", detail)]),
		h("span.touched", invocations > 0 && count(invocations, "call")),
		h("span.age", since_ms > 0 && ["for ", ago(since_ms)]),
		icon("fold")
	);

/** Opens the line that a link from another namespace's page names, and focuses its remedy. */
export function openLinkedProblem() {
	const line = location.hash && [...document.querySelectorAll(".troubles > li")].find(one => `#${url(one.dataset.key)}` === location.hash);
	if (!line) return;
	history.replaceState(null, "", location.pathname);
	line.firstChild.open = true;
	line.scrollIntoView({ block: "nearest" });
	line.querySelector(".primary")?.focus();
}

/** Renders a list item for an object with a long queue, which need not be a problem. */
export function longQueue({ service_name: service, service_key: key, scope, waiting }) {
	const to = toObject(service, key, scope);
	return item(to, ["pending", "pending"], [link(to, {}, h("b", `${service}/${key}`)), ` has ${number(waiting)} queued calls`], null, button(to, "Details"));
}
