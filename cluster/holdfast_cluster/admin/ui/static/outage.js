// What Home and the cluster page say when too few nodes are left to elect leaders.
import { h } from "./dom.js";
import { count } from "./format.js";
import { icon, link } from "./parts.js";

/** Returns the nodes that are down while a partition has no leader. `cluster` is null if the token may not read it. */
const lostNodes = cluster => (cluster?.partitions.some(one => !one.leader) ? cluster.nodes.filter(node => !node.alive && node.state !== "removed" && node.fabric_address) : []);

/** Renders a list item that names the lost nodes and the remedy, or nothing if there are none. */
export function outage(cluster, side) {
	const lost = lostNodes(cluster);
	if (!lost.length) return null;
	const leaderless = cluster.partitions.filter(one => !one.leader).length;
	return h(
		"li.failed",
		{ key: "outage" },
		icon("warning"),
		h(
			"div",
			h("p", h("b", `${lost.map(node => node.name).join(", ")} can't be reached`), `, and ${count(leaderless, "partition has", "partitions have")} no leader`),
			h(
				"p.quiet",
				"A leader needs a majority of the replicas. Start the nodes again or repair the network, and work continues. If their disks are lost, follow ",
				link("manual/runbook", {}, "the runbook"),
				"."
			)
		),
		h("div.side", side)
	);
}
