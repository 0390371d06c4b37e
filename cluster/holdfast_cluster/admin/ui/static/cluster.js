// The cluster page: nodes and partitions, with leaders, followers and replication lag.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number, size } from "./format.js";
import { changeNode, changeReplication, finishUpgrade, maintainPartition, moveReplica, setClusterPaused, transferLeadership } from "./cluster-actions.js";
import { actionButton, warning } from "./forms.js";
import { outageOf } from "./outage.js";
import { advice, ago, grid, head, icon, part, quiet, state } from "./parts.js";

const PROCESS_SEPARATOR = "+"; // It precedes the number in the names of a node's further processes.

export default function cluster({ load }) {
	const button = (permission, label, action, props) => actionButton(permission, label, () => action().then(load), props);

	function nodeActions(node) {
		if (node.name.includes(PROCESS_SEPARATOR)) return null; // A process changes together with its node.
		const verbs = { active: node.alive ? ["drain"] : ["drain", "remove"], draining: ["add", "remove"], removed: ["add"] }[node.state];
		return verbs.map(verb => [button("administer", { drain: "Drain…", add: "Add…", remove: "Remove…" }[verb], () => changeNode(verb, node)), " "]);
	}

	function partitionActions(partition, nodes) {
		const isTarget = node => node.alive && node.state === "active" && !partition.replicas.some(replica => replica.node === node.name);
		const targets = nodes.filter(isTarget).map(node => node.name);
		return [
			partition.replicas.length > 1 && button("administer", "Leader…", () => transferLeadership(partition)),
			" ",
			targets.length > 0 && button("administer", "Move…", () => moveReplica(partition, targets)),
			" ",
			button("operate", "Maintain…", () => maintainPartition(partition))
		];
	}

	function unfinishedUpgrade(upgrade) {
		const changes = upgrade.waiting_changes.map(change => h("li", change));
		return part(
			"Upgrade",
			h("p", advice(upgrade.summary)),
			changes.length > 0 && [h("p", "Waiting for the finish:"), h("ul", changes)],
			upgrade.phase === "reversible" && button("administer", "Finish the upgrade…", () => finishUpgrade(upgrade))
		);
	}

	return {
		title: "Cluster",
		every: 2000,
		async load() {
			const [status, { troubles }, resources] = await Promise.all([api.cluster(), api.troubles(), api.nodeResources()]);
			return { ...status, troubles, resources, paused: troubles.some(one => one.kind === "cluster_paused") };
		},
		view({ cluster: name, controller, replication, nodes, partitions, findings, paused, upgrade, troubles, resources }) {
			const wrong = findings.filter(finding => finding.severity !== "note"); // Notes are shown with their partitions.
			const copies = Math.min(replication, nodes.length),
				spare = (copies - 1) >> 1;
			const outage = outageOf({ nodes, partitions });
			const leaderless = partitions.filter(one => !one.leader).length;
			return [
				head(
					"Cluster",
					quiet(name),
					h("span.grow"),
					button("administer", "Add a node…", () => changeNode("add")),
					button("administer", "Replication…", () => changeReplication(replication)),
					button("administer", paused ? "Resume…" : "Pause…", () => setClusterPaused(!paused), { class: paused && "primary" })
				),
				paused && warning("The cluster is paused: no handler starts and no timer fires."),
				wrong.length
					? h(
							"ul.todo",
							outage && h("li.failed", { key: "outage" }, icon("warning"), h("div", h("p", h("b", outage.names), ` ${outage.effect}`), h("p.quiet", outage.remedy))),
							wrong.map(finding => h("li.failed", icon("warning"), h("div", h("p", advice(finding.message)))))
						)
					: h(
							"p.allwell",
							icon("completed"),
							`Healthy: ${count(partitions.length, "partition")} on ${count(nodes.length, "node")}, ${count(copies, "replica")} of each. ${spare ? `The cluster tolerates the failure of ${count(spare, "node")}` : "The cluster tolerates no node failure"}.`
						),
				h(
					"div.scroll",
					h(
						"table.matrix",
						h(
							"thead",
							h(
								"tr",
								h("th", "Node"),
								h("th.n", "Release"),
								h("th.n", "Free disk"),
								partitions.map(one => h("th", { scope: "col", title: `partition ${one.partition}` }, String(one.partition))),
								h("th.n", "Leads"),
								h("th.n", "Replicas"),
								h("th.n", "Address"),
								h("td")
							)
						),
						h(
							"tbody",
							nodes.map(node =>
								h(
									"tr",
									{ key: node.name, class: node.alive ? "" : "gone" },
									h(
										"th",
										{ scope: "row" },
										state(node.alive ? "completed" : "failed", ""),
										h("span", node.name),
										h(
											"small",
											node.alive ? "up " : "unreachable ",
											node.since_ms > 0 && ago(node.since_ms),
											node.state !== "active" && ` · ${node.state}`,
											node.name === controller && " · controller"
										)
									),
									resourceCells(node, resources, troubles),
									partitions.map(one => cell(one, node)),
									h("td.n", String(node.leads)),
									h("td.n", !leaderless ? String(node.keeps) : node.keeps ? `at least ${node.keeps}` : quiet("unknown")),
									h("td.n", h("code.quiet", node.http_address)),
									h("td.n", !leaderless && nodeActions(node)) // A node that is down may have the replicas that an election needs.
								)
							)
						)
					)
				),
				h(
					"p.legend",
					h("span", mark("leads"), " leads"),
					h("span", mark("follows"), " follows"),
					h("span", mark("behind", "12"), " entries behind"),
					h("span", mark("silent"), " unreachable"),
					leaderless > 0 && h("strong.bad", `${count(leaderless, "partition")} without a leader`)
				),
				upgrade && upgrade.phase !== "finished" && unfinishedUpgrade(upgrade),
				part(
					"Partitions",
					grid(
						["Partition", "Leader", "#Term", "#Last index", "#Running", "Activity", "#"],
						partitions.map(one => [
							String(one.partition),
							String(one.partition),
							one.leader || h("span.bad", "none"),
							...[one.term, one.last_index, one.running_invocations].map(figure => (one.leader ? number(Number(figure)) : quiet("unknown"))),
							one.going_on,
							one.leader && partitionActions(one, nodes)
						])
					)
				)
			];
		}
	};
}

function resourceCells({ name }, resources, troubles) {
	const { release, disk_bytes: total, disk_free_bytes: free } = resources.find(one => one.name === name) ?? {};
	const isShort = troubles.some(one => one.subject === name && ["disk_full", "disk_filling"].includes(one.kind));
	return [
		h("td.n.release", release ?? quiet("unknown")),
		h("td.n.disk", total ? [h("span", { class: isShort && "bad" }, size(free)), quiet(` (${Math.round((100 * free) / total)} %)`)] : quiet("unknown"))
	];
}

const mark = (kind, text = "") => h("span", { class: `mark ${kind}`, "aria-hidden": "true" }, text || (kind === "silent" ? icon("failed") : ""));

function cell(partition, node) {
	if (!partition.leader && !partition.replicas.length) return h("td", { title: "Unknown: only a leader reports the replicas" }, quiet("?"));
	const replica = partition.replicas.find(one => one.node === node.name),
		lag = Number(replica?.lag ?? 0);
	const kind = !replica ? "none" : !replica.alive || !node.alive ? "silent" : partition.leader === node.name ? "leads" : lag > 0 ? "behind" : "follows";
	const words = { none: "has no replica of", silent: "is unreachable for", leads: "leads", follows: "follows", behind: `is ${lag} entries behind in` }[kind];
	const description = `${node.name} ${words} partition ${partition.partition}${replica && !replica.voter ? ", as a learner" : ""}`;
	return h("td", { title: description }, mark(kind, kind === "behind" ? (lag > 999 ? "999+" : String(lag)) : ""), h("span.unseen", description));
}
