// The queues of invocations that wait for an app's capacity.
import { number } from "./format.js";
import { ago, grid, link, part, quiet, url } from "./parts.js";

/** Shows the free capacity of a worker or a queue. HTTP endpoints report none. */
export const freeCapacity = ({ capacity, free_capacity }) => (capacity ? `${number(free_capacity)} of ${number(capacity)}` : quiet("unknown"));

const row = queue => [
	`${queue.service} ${queue.deployment_id}`,
	link(`services/${url(queue.service)}`, {}, queue.service),
	queue.version,
	number(queue.length),
	ago(queue.oldest_at_ms),
	freeCapacity(queue),
	queue.reason
];

export const queuesPart = (queues = []) => queues.length > 0 && part("Queues", grid(["Service", "Version", "#Queued", "#Oldest", "#Free capacity", "Because"], queues.map(row)));
