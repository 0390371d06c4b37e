// What Home and the cluster page say when too few nodes are left to elect leaders.
import { count } from "./format.js";
import { link } from "./parts.js";

/** Returns the nodes that are down while a partition has no leader. `cluster` is null if the token may not read it. */
const lostNodes = cluster => (cluster?.partitions.some(one => !one.leader) ? cluster.nodes.filter(node => !node.alive && node.state !== "removed" && node.fabric_address) : []);

/** Returns the lost nodes' names, the effect and the remedy, or null if no node is lost. */
export function outageOf(cluster) {
	const lost = lostNodes(cluster);
	if (!lost.length) return null;
	const leaderless = cluster.partitions.filter(one => !one.leader).length;
	return {
		names: lost.map(node => node.name).join(", "),
		effect: `can't be reached, and ${count(leaderless, "partition has", "partitions have")} no leader`,
		remedy: [
			"A leader needs a majority of the replicas. Start the nodes again or repair the network, and work continues. If their disks are lost, follow ",
			link("manual/runbook", {}, "the runbook"),
			"."
		]
	};
}
