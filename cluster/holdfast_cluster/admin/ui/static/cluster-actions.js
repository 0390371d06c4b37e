// The dialogs that change the cluster: its pause, its upgrade, its nodes, the placement of partitions, and their maintenance.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { commandLine, formDialog, InputError, previewList, warning } from "./forms.js";
import { toast } from "./parts.js";

const nodeField = (name, label, names, ...more) => ({ name, label, type: "select", options: [...names.map(node => [node, node]), ...more] });
const replicaNodes = partition => partition.replicas.map(replica => replica.node);

export function setClusterPaused(paused) {
	const verb = paused ? "pause" : "resume";
	return formDialog({
		title: paused ? "Pause the cluster?" : "Resume the cluster?",
		explanation: paused
			? "No handler starts and no timer fires until the cluster is resumed. Running handlers continue until they wait, and calls are still accepted."
			: "Invocations start and overdue timers fire at once. Each schedule's policy for missed runs applies.",
		async preview() {
			const rows = (await api.countMatching([])).filter(row => row.status !== "completed");
			return rows.length ? previewList(rows.map(row => [row.status, number(row.n)])) : h("p", "There are no unfinished invocations.");
		},
		confirm: paused ? "Pause" : "Resume",
		danger: paused,
		command: () => commandLine("cluster", verb),
		submit: () => api.controlCluster(verb),
		result: ({ changed }) => toast(changed.length ? `${paused ? "Paused" : "Resumed"} ${count(changed.length, "partition")}.` : "Nothing had to be changed.")
	});
}

export function finishUpgrade({ previous_release: previous }) {
	return formDialog({
		title: "Finish the upgrade?",
		explanation: `Afterwards neither nodes nor workers can go back to release ${previous}. This can't be undone.`,
		async preview() {
			const { changed } = await api.controlCluster("finish-upgrade", { dry_run: true });
			return h("p", changed ? `Every node is connected and runs a release after ${previous}.` : "The upgrade is finished already.");
		},
		confirm: "Finish",
		danger: true,
		command: () => commandLine("cluster", "finish-upgrade"),
		submit: () => api.controlCluster("finish-upgrade"),
		result: () => toast("The upgrade is finished.")
	});
}

const NODE_CHANGES = {
	drain: ["Drain", "draining", "Its replicas move to other nodes one step at a time, while calls continue. Afterwards stop and remove it."],
	add: ["Add", "active", "The node may join, and receives replicas of partitions."],
	remove: ["Remove", "removed", "The node leaves the cluster. It must have been drained and stopped, or be lost."]
};

/** Drains, adds or removes a node. Without `node`, the user enters the name of a new one. */
export function changeNode(verb, node) {
	const [word, state, explanation] = NODE_CHANGES[verb];
	const nameOf = values => node?.name ?? values.name.trim();
	const preview = async ({ force }) => [
		previewList([
			["State", `${node.state}, ${node.alive ? "up" : "unreachable"}`],
			["Leads", count(node.leads, "partition")],
			["Hosts", count(node.keeps, "replica")]
		]),
		force && warning("Its replicas are given up.")
	];
	return formDialog({
		title: node ? `${word} ${node.name}?` : "Add a node",
		explanation,
		fields: [
			!node && { name: "name", label: "Name", required: true },
			verb === "remove" && { name: "force", label: "The node and its replicas are permanently lost", type: "checkbox" }
		],
		preview: node && preview,
		confirm: word,
		danger: verb !== "add",
		command: values => commandLine("cluster", verb, nameOf(values), values.force && "--force"),
		submit: values => api.setNodeState(nameOf(values), state, values.force),
		result: changed => toast(verb === "add" && !node ? `${changed.name} may join.` : `${changed.name} is ${changed.state}.`)
	});
}

export function changeReplication(current) {
	function parse({ replication }) {
		if (!/^\s*[1-9]\d?\s*$/.test(replication)) throw new InputError(`The number of replicas must be a positive whole number, got "${replication}".`);
		return Number(replication);
	}
	return formDialog({
		title: "Change the replication",
		explanation: "Replicas are copied or dropped step by step, while calls continue. Also set cluster.replication in the nodes' configuration.",
		fields: [{ name: "replication", label: "Replicas per partition", required: true, value: String(current) }],
		preview: async values => [
			previewList([["Replicas per partition", `from ${current} to ${parse(values)}`]]),
			parse(values) < current && warning(`Each partition will tolerate the failure of ${count((parse(values) - 1) >> 1, "node")}.`)
		],
		confirm: "Change",
		danger: true,
		command: values => commandLine("cluster", "configure", "--replication", parse(values)),
		submit: values => api.setReplication(parse(values)),
		result: ({ replication }) => toast(`The cluster is moving to ${count(replication, "replica")} per partition.`)
	});
}

export function transferLeadership(partition) {
	return formDialog({
		title: `Choose the leader of partition ${partition.partition}`,
		explanation: "Leadership stays on the chosen node, regardless of balance, until that node drains or is lost.",
		fields: [{ ...nodeField("leader", "Leader", replicaNodes(partition), ["", "Let the cluster choose"]), value: partition.leader }],
		confirm: "Transfer",
		submit: ({ leader }) => api.placePartition(partition.partition, leader ? { leader } : { balance: true }),
		result: () => toast("The change was requested. This page shows its progress.")
	});
}

/** Moves a replica to one of `targets`, which are the names of nodes that have none. */
export function moveReplica(partition, targets) {
	return formDialog({
		title: `Move a replica of partition ${partition.partition}`,
		explanation: "The first node drops its replica only after the second has caught up.",
		fields: [nodeField("source", "From", replicaNodes(partition)), nodeField("target", "To", targets)],
		confirm: "Move",
		submit: values => api.placePartition(partition.partition, values),
		result: () => toast("The change was requested. This page shows its progress.")
	});
}

// The maintenance tasks: [label, explanation, description of a replica's result].
const TASKS = {
	verify: ["Verify", "Each replica hashes its tables at the same log entry, while it serves.", one => `${count(one.rows, "row")}, hash ${one.digest.slice(0, 12)}`],
	snapshot: ["Snapshot", "Each replica writes its tables to disk now.", one => `through entry ${number(one.index)}`],
	trim: [
		"Trim",
		"Each replica removes the log entries that its snapshot covers. A node that is down will need a snapshot when it returns.",
		one => `${count(one.first_index - one.from_index, "entry", "entries")} removed`
	]
};

export function maintainPartition(partition) {
	return formDialog({
		title: `Maintain partition ${partition.partition}`,
		fields: [{ name: "task", label: "Task", type: "select", options: Object.entries(TASKS).map(([task, [label]]) => [task, label]) }],
		preview: async ({ task }) => [h("p", TASKS[task][1]), previewList([["Replicas", replicaNodes(partition).join(", ")]])],
		confirm: ({ task }) => TASKS[task][0],
		command: ({ task }) => commandLine("cluster", task, "--partition", String(partition.partition)),
		submit: async ({ task }) => ({ task, ...(await api.maintainPartition(partition.partition, task)) }),
		result: ({ task, same, replicas }) => [
			task === "verify" && (same ? h("p", "The replicas that responded are equal.") : warning("The replicas differ, or too few responded.")),
			previewList(replicas.map(one => [one.node, one.failure ? h("span.bad", one.failure) : TASKS[task][2](one)]))
		]
	});
}
