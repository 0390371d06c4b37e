// Counts attempts as a retry policy does, for the list and the page of an invocation alike. A node numbers only the
// starts of a handler, but after a short delay a step or a task is retried without a new start.
import * as api from "./api.js";

const EVENTS_MAX = 10; // A node keeps no more of an invocation.
const REMEMBERED_MAX = 5000;

/** Returns the failures that were retried without a new start. A handler may still suspend after a failure that leaves it running. */
function retriedInPlace(row, events) {
	const failures = events.filter(event => event.message),
		goesOn = Boolean(row.completed_at) || row.status === "running";
	return failures.filter((event, n) => ["invoked", "running"].includes(event.then) && event.attempt === (failures[n + 1]?.attempt ?? (goesOn && row.attempt)));
}

/** Returns the `count` of attempts, its `text`, and the `events` with the number of their attempt in that count. */
export function attemptsOf(row, events) {
	const inPlace = retriedInPlace(row, events),
		seen = row.attempt + inPlace.length,
		isCut = events.length >= EVENTS_MAX,
		count = isCut && !row.completed_at ? Math.max(seen, row.retry_count ?? 0) : seen,
		isExact = !isCut || (count === row.retry_count && ["paused", "backing-off"].includes(row.status));
	let retries = count - seen;
	const numbered = events.map(event => ({ ...event, attempt: event.attempt + (inPlace.includes(event) ? retries++ : retries) }));
	return { count, text: isExact ? String(count) : `${count}+`, events: numbered };
}

/** The attempts of listed rows. `learn` loads the events of those that have changed, and resolves to whether there were any. */
export function listedAttempts() {
	const known = new Map(),
		keyOf = row => [row.id, row.attempt, row.retry_count, row.completed_at].join();
	return {
		async learn(rows) {
			if (known.size > REMEMBERED_MAX) known.clear();
			const changed = rows.filter(row => row.attempt > 0 && !known.has(keyOf(row)));
			if (!changed.length) return false;
			const found = await api.query(`SELECT id, event_json FROM sys_journal_events WHERE id IN ${api.list(changed.map(row => row.id))} ORDER BY appended_at, event_type DESC`);
			const readable = found.filter(one => one.event_json?.startsWith("{")); // They may be hidden from the token.
			const events = readable.map(({ id, event_json }) => ({ id, ...JSON.parse(event_json) })).map(event => ({ ...event, message: event.error_message }));
			for (const row of found.missing ? [] : changed)
				known.set(
					keyOf(row),
					events.filter(event => event.id === row.id)
				);
			return events.length > 0;
		},
		/** Returns nothing for a first attempt. */
		textOf(row) {
			const { count, text } = attemptsOf(row, known.get(keyOf(row)) ?? []);
			return count > 1 ? text : "";
		}
	};
}
