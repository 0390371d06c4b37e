// The cluster page: nodes and partitions, with leaders, followers and replication lag.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { ago, grid, head, icon, part, quiet, state } from "./parts.js";

export default function cluster() {
	return {
		title: "Cluster",
		every: 2000,
		load: api.cluster,
		view({ cluster: name, controller, replication, nodes, partitions, findings }) {
			const wrong = findings.filter(finding => finding.severity !== "note"); // Notes are shown with their partitions.
			const copies = Math.min(replication, nodes.length),
				spare = (copies - 1) >> 1;
			const leaderless = partitions.filter(one => !one.leader).length;
			return [
				head("Cluster", quiet(name)),
				wrong.length
					? h(
							"ul.todo",
							wrong.map(finding => h("li.failed", icon("warning"), h("div", h("p", finding.message))))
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
								partitions.map(one => h("th", { scope: "col", title: `partition ${one.partition}` }, String(one.partition))),
								h("th.n", "Leads"),
								h("th.n", "Replicas"),
								h("th", "Address")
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
										h("small", node.alive ? "up " : "unreachable ", ago(node.since_ms), node.state !== "active" && ` · ${node.state}`, node.name === controller && " · controller")
									),
									partitions.map(one => cell(one, node)),
									h("td.n", String(node.leads)),
									h("td.n", String(node.keeps)),
									h("td", h("code.quiet", node.http_address))
								)
							)
						)
					)
				),
				h(
					"p.legend",
					mark("leads"),
					"leads",
					mark("follows"),
					"follows",
					mark("behind", "12"),
					"entries behind",
					mark("silent"),
					"unreachable",
					leaderless > 0 && h("strong.bad", `${count(leaderless, "partition")} without a leader`)
				),
				part(
					"Partitions",
					grid(
						["Partition", "Leader", "#Term", "#Last index", "#Running", "Activity"],
						partitions.map(one => [
							String(one.partition),
							String(one.partition),
							one.leader || h("span.bad", "none"),
							String(one.term),
							number(Number(one.last_index)),
							String(one.running_invocations),
							one.going_on
						])
					)
				)
			];
		}
	};
}

const mark = (kind, text = "") => h("span", { class: `mark ${kind}`, "aria-hidden": "true" }, text || (kind === "silent" ? icon("failed") : ""));

function cell(partition, node) {
	const replica = partition.replicas.find(one => one.node === node.name),
		lag = Number(replica?.lag ?? 0);
	const kind = !replica ? "none" : !replica.alive || !node.alive ? "silent" : partition.leader === node.name ? "leads" : lag > 0 ? "behind" : "follows";
	const words = { none: "has no replica of", silent: "is unreachable for", leads: "leads", follows: "follows", behind: `is ${lag} entries behind in` }[kind];
	const description = `${node.name} ${words} partition ${partition.partition}${replica && !replica.voter ? ", as a learner" : ""}`;
	return h("td", { title: description }, mark(kind, kind === "behind" ? (lag > 999 ? "999+" : String(lag)) : ""), h("span.unseen", description));
}
