// The waterfall chart of an invocation: one lane per journal command, from its start to its result. A call expands into
// the lanes of its callee. Long waits can be compressed, which a caption then points out.
import { h } from "./dom.js";
import { UPDATE_SIGNAL } from "./api.js";
import { attemptsOf } from "./attempts.js";
import { duration, number, pretty } from "./format.js";
import { choice, icon, quiet, state, stateOf, toInvocation } from "./parts.js";
import { blobList } from "./values.js";

const KINDS = {
	Output: ["completed", "ends"],
	Run: ["step", "step"],
	Call: ["call", "calls"],
	OneWayCall: ["call", "sends"],
	Sleep: ["sleep", "sleeps"],
	GetPromise: ["suspended", "promise"],
	AwaitEvent: ["suspended", "event"],
	CancelOn: ["events", "cancels on"],
	PublishEvent: ["call", "publishes"],
	WithdrawEventWait: ["suspended", "stops waiting for"],
	Awakeable: ["suspended", "awakeable"]
};
/** The words for what the SDK records as sleeps, by the entry's `purpose`. */
const DISGUISED = { marker: "marker", patch: "patch", clock_reading: "reads the time" };
const STEPS = [1, 10, 100, 1000, 1e4, 6e4, 6e5, 36e5, 864e5, 864e6].flatMap(one => [one, 2 * one, 5 * one]);
const WAITS_OF_HANDLER = ["sleep", "call", "result", "step", "promise", "event", "private_event", "awakeable", "signal", "updates", "hold_permit"];
const INSTANT_COMMAND = /^(OneWayCall|Set|Clear|Append|Trim|GetEager|Complete|Send|Withdraw|Output|Input)/;

/** Summarises a step's details in one line. Texts, such as a model's name, come first and need no label. */
function factsOf(details, stepName) {
	const all = Object.entries(details).filter(([, value]) => value !== stepName),
		isText = ([, value]) => !/^(-?[\d.]+|true|false)$/.test(value);
	return [...all.filter(isText).map(([, value]) => value), ...all.filter(one => !isText(one)).map(one => one.join(" "))].join(" · ");
}

/**
 * Ends the lanes of the open sleeps that won't wake the handler, such as the timeout of a wait that has ended. The journal
 * does not record that, but `explained`, the invocation's part of `api.why`, leaves them out.
 */
export function endIdleTimers(lanes, { invocation, causes, more_causes }) {
	const listsWaits = causes.some(cause => cause.kind === "running" || WAITS_OF_HANDLER.includes(cause.kind));
	if (!listsWaits || more_causes) return;
	const awaited = new Set(causes.filter(cause => cause.kind === "sleep").map(cause => cause.at_ms));
	for (const lane of lanes) {
		if (lane.kind !== "Sleep" || lane.depth || lane.end !== null || lane.index >= invocation.journal_size) continue;
		if (lane.wakeAt && !awaited.has(lane.wakeAt)) Object.assign(lane, { end: lane.start, what: "timer", isIdle: true });
	}
}

export function lanesOf(row, { journal, size, events, awaiting }, known, inner, now, depth = 0) {
	const done = new Map(),
		ids = new Map(),
		lanes = [];
	const at = entry => Date.parse(entry.appended_at);
	for (const entry of journal) {
		if (!entry.entry_type.startsWith("Notification")) continue;
		if (entry.entry_type.endsWith("CallInvocationId")) ids.set(entry.completion_id, entry.detail);
		else if (entry.completion_id) done.set(entry.completion_id, entry); // A signal is no command's result.
	}
	if (events.some(event => event.message))
		lanes.push({
			key: `${row.id} attempts`,
			depth,
			icon: "backing-off",
			name: "attempts",
			what: "",
			start: Date.parse(row.created_at),
			end: Math.max(now, Date.parse(row.next_retry_at ?? 0) || 0),
			fails: attemptsOf(row, events)
				.events.filter(event => event.message)
				.map(event => ({ at: Date.parse(event.at), text: `attempt ${event.attempt}: ${event.message}` })),
			next: Date.parse(row.next_retry_at) || null
		});
	for (const entry of journal) {
		const hasBar = /^Command: (?!(Input|SetAttributes|UseScratch)$)/;
		if (!hasBar.test(entry.entry_type)) continue;
		const kind = entry.entry_type.slice(9),
			[shape, word] = KINDS[entry.cancels ? "CancelOn" : kind] ?? [
				"state",
				kind
					.replace(/([a-z])([A-Z])/g, "$1 $2")
					.replace("Eager ", "")
					.toLowerCase()
			];
		// The result of a cancel_on only confirms that the node watches for the event.
		const result = entry.cancels ? undefined : done.get(entry.completion_id);
		const callee = kind === "Call" ? ids.get(entry.completion_id - 1) : kind === "OneWayCall" ? ids.get(entry.completion_id) : null;
		// A step whose last attempt failed has no result in the journal until its retries are used up.
		const failedLast = kind === "Run" && !result && !entry.completed && entry.name === row.last_failure_related_command_name;
		const awaitsRetry = failedLast && ["paused", "backing-off"].includes(row.status);
		// The invocation may also continue while one of its steps is retried. An earlier failure belongs to another step of that name.
		const isRetried = failedLast && !awaitsRetry && !row.completed_at && events.some(event => event.message && Date.parse(event.at) >= at(entry));
		const of = known?.get(callee),
			called = kind.includes("Call") ? (of?.target ?? entry.subject ?? entry.detail) : null;
		// The result is in a part of the journal that is not loaded. A callee's row still tells when the call ended.
		const isResultUnloaded = !result && !entry.cancels && entry.completed && entry.completion_id > 0 && !INSTANT_COMMAND.test(kind) && journal.length < size;
		const calleeEnd = isResultUnloaded && of?.completed_at ? Math.max(at(entry), Date.parse(of.completed_at)) : null;
		const lane = {
			key: `${row.id} ${entry.index}`,
			index: entry.index,
			depth,
			kind,
			callee,
			icon: shape,
			what: word,
			line: entry.issued_at,
			shortLine: entry.issued_line ?? entry.issued_at,
			wakeAt: Date.parse(entry.wake_at),
			onlyWaits: entry.purpose === "wait",
			name: called ?? (entry.name || (kind === "Run" ? "step" : (entry.subject ?? ""))),
			start: at(entry),
			end: result ? at(result) : (calleeEnd ?? (entry.cancels || INSTANT_COMMAND.test(kind) || entry.completed ? at(entry) : null)),
			isEndUnknown: isResultUnloaded && !calleeEnd,
			argument: called ? entry.detail.slice(called.length + 1) : kind === "Sleep" || /State|List|Output|Event/.test(kind) ? entry.detail : "",
			argumentBlobs: entry.blobs,
			result: result?.detail,
			resultBlobs: result?.blobs,
			failed: entry.failed || awaitsRetry || isRetried || result?.failed || (kind === "Call" && of?.completion_result === "failure"),
			details: Object.entries(result?.details ?? {}).map(([name, value]) => `${name}: ${value}`),
			isRetried,
			progress: entry.progress,
			facts: entry.progress ?? factsOf(result?.details ?? {}, entry.name),
			of
		};
		if (kind === "AnswerUpdate") Object.assign(lane, { argument: entry.detail, failed: Boolean(entry.rejects_update || entry.fails_update), isRejected: entry.rejects_update });
		if (entry.purpose in DISGUISED) Object.assign(lane, { icon: "state", what: DISGUISED[entry.purpose], name: entry.marker ?? "", argument: entry.wake_at ?? "" });
		lanes.push(lane);
		const unfolded = callee && inner?.get(callee);
		if (unfolded) lanes.push(...lanesOf(unfolded.row, unfolded.journal, unfolded.known, inner, now, depth + 1));
	}
	// A killed invocation has no Output entry. Its open commands have no result, and must not look as if they still ran.
	const endedAt = Date.parse(row.completed_at);
	if (endedAt) for (const lane of lanes) if (lane.end === null) Object.assign(lane, { end: Math.max(lane.start, endedAt), unfinished: true });
	if (row.completion_result === "failure" && !journal.some(entry => entry.entry_type === "Command: Output") && journal.at(-1)?.index === size - 1)
		lanes.push({
			key: `${row.id} end`,
			depth,
			kind: "Output",
			icon: "failed",
			what: "ends",
			name: "",
			start: endedAt,
			end: endedAt,
			failed: true,
			argument: row.completion_failure
		});
	if (row.status === "pending" || row.status === "scheduled")
		lanes.push({
			key: `${row.id} begins`,
			depth,
			icon: "suspended",
			what: "waits for",
			name: row.status === "pending" ? "a lock or permit" : "its start",
			start: Date.parse(row.created_at),
			end: null,
			argument: row.waiting_for
		});
	for (const { type, id, name, since } of awaiting ?? [])
		lanes.push({
			key: `${row.id} ${id ?? name}`,
			depth,
			icon: "suspended",
			what: name === UPDATE_SIGNAL ? "waits for" : type,
			name: name === UPDATE_SIGNAL ? "updates" : (name ?? `…${id.slice(-8)}`),
			start: Date.parse(since),
			end: null,
			argument: name !== UPDATE_SIGNAL && (id ?? name)
		});
	return lanes;
}

/** Maps times to positions from 0 to 1. When compressed, a long gap between events grows with the logarithm of its length. */
function scaleOf(lanes, from, to, mode) {
	const moments = [...new Set([from, to, ...lanes.flatMap(lane => [lane.start, lane.end ?? to, ...(lane.fails ?? []).map(fail => fail.at)])])]
		.filter(t => t >= from && t <= to)
		.sort((a, b) => a - b);
	const gaps = moments.slice(1).map((t, n) => t - moments[n]),
		whole = to - from || 1;
	const spans = lanes.filter(lane => lane.end > lane.start && !lane.fails).map(lane => lane.end - lane.start);
	const slivers = spans.filter(span => span / whole < 0.01).length;
	const cut = mode === "short" || (mode === "auto" && slivers > spans.length / 3 && whole > 2000);
	const unit = [...gaps].filter(gap => gap > 2).sort((a, b) => a - b)[Math.floor(gaps.length * 0.4)] || 50;
	const widths = gaps.map(gap => (cut && gap > unit ? unit * (1 + Math.log2(gap / unit) * 0.7) : gap));
	const sum = widths.reduce((a, b) => a + b, 0) || 1,
		edges = [0];
	for (const width of widths) edges.push(edges.at(-1) + width / sum);
	const place = t => {
		if (t <= from) return 0;
		if (t >= to) return 1;
		const n = moments.findLastIndex(moment => moment <= t);
		return edges[n] + ((t - moments[n]) / (gaps[n] || 1)) * (edges[n + 1] - edges[n]);
	};
	const ticks = [];
	if (cut) {
		let last = -1;
		moments.forEach((t, n) => edges[n] - last > 0.11 && edges[n] < 0.93 && (ticks.push([edges[n], t - from]), (last = edges[n])));
	} else {
		const step = STEPS.find(one => one >= whole / 6) ?? whole;
		for (let t = 0; t < whole * 0.95; t += step) ticks.push([t / whole, t]);
	}
	return { cut, place, ticks };
}

export function timeline({ lanes, createdAt, now, row, scale: mode, gap, rescale, unfold, again }) {
	const first = Math.min(createdAt, ...lanes.map(lane => lane.start)),
		last = Math.max(now, ...lanes.map(lane => lane.end ?? 0));
	const scale = scaleOf(lanes, first, last, mode),
		percent = t => `${(100 * scale.place(t)).toFixed(2)}%`;
	const endLabel = row.completed_at ? duration(last - first) : "now";
	const ticks = scale.ticks.filter(([x]) => x < scale.place(now) - 0.12);
	/** A label has the room up to the next one. The style sheet hides it if that is too little. */
	const tick = ([x, t], n) => {
		const [next, reserved] = ticks[n + 1] ? [ticks[n + 1][0], 0] : [scale.place(now), endLabel.length + 2];
		const width = `calc(${(100 * (next - x)).toFixed(2)}% - ${reserved}ch)`;
		return h("span.tick", { style: { left: `${(100 * x).toFixed(2)}%`, width } }, t ? `+${duration(t)}` : "0");
	};
	const isAfterGap = lane => lane.index >= gap.to || (lane.kind === "Output" && !lane.depth);

	const bar = lane => {
		const from = scale.place(lane.start),
			to = lane.end == null ? scale.place(now) : scale.place(lane.end),
			open = lane.end == null;
		if (lane.fails) {
			return h(
				"span.track.attempts",
				{ style: { "--from": percent(lane.start) } },
				lane.fails.map(fail => h("span.fail", { title: fail.text, style: { left: percent(fail.at) } }, icon("failed"))),
				lane.next > now && h("span.fail.next", { title: "next attempt", style: { left: percent(lane.next) } }, icon("backing-off"))
			);
		}
		if (lane.isEndUnknown) return h("span.track", h("span.span.after", { style: { left: "0" } }, "ended; its result is not loaded"));
		const moment = lane.end === lane.start,
			span = moment ? "" : duration((lane.end ?? now) - lane.start),
			where = to < 0.82 ? "after" : from > 0.2 ? "before" : "inside";
		return h(
			"span.track",
			h("span", {
				class: `bar ${lane.icon} ${open || lane.unfinished ? "open" : ""} ${moment ? "moment" : ""} ${lane.failed ? "failed" : ""}`,
				style: { left: `${(100 * from).toFixed(2)}%`, width: `${(100 * (to - from)).toFixed(2)}%` }
			}),
			span &&
				h(
					`span.span.${where}`,
					{
						style: where === "before" ? { right: `${(100 * (1 - from)).toFixed(2)}%` } : { left: `${(100 * (where === "after" ? to : from)).toFixed(2)}%` }
					},
					open ? `${span} so far` : span
				)
		);
	};

	const line = lane =>
		h(
			"details.lane",
			{ key: lane.key, ontoggle: event => event.target.open && lane.callee && unfold(lane.callee) },
			h(
				"summary",
				h(
					"span.what",
					{ style: { "--depth": lane.depth } },
					lane.failed ? icon("failed", "bad") : icon(lane.icon),
					lane.what && h("span.word", lane.what),
					lane.name && h("b", { title: lane.name }, lane.name),
					lane.failed && h("span.bad", lane.kind === "Output" ? "with a failure" : lane.isRetried ? "retrying" : lane.isRejected ? "rejected" : "failed"),
					lane.unfinished && !lane.failed && h("span.word", "no result"),
					lane.isIdle && h("span.word", "not awaited"),
					lane.of && !lane.of.completed_at && state(stateOf(lane.of), ""),
					lane.line && h("code.line", lane.shortLine.split("/").slice(-2).join("/"))
				),
				bar(lane),
				lane.facts && h("span.step-facts", { title: lane.facts, style: { "--depth": lane.depth } }, lane.facts)
			),
			h(
				"div.more",
				{ style: { "--depth": lane.depth } },
				lane.fails &&
					h(
						"ul",
						lane.fails.map(fail => h("li", `+${duration(fail.at - first)}  `, h("code", fail.text)))
					),
				h(
					"dl",
					lane.line && [h("dt", "Line"), h("dd", h("code", lane.line))],
					lane.details?.length > 0 && [h("dt", "Details"), h("dd", h("pre", lane.details.join("\n")))],
					lane.progress != null && [h("dt", "Progress"), h("dd", h("pre", pretty(lane.progress)))],
					h("dt", "Started"),
					h("dd", `+${duration(lane.start - first)}`),
					lane.argument && [h("dt", lane.callee ? "Input" : "Details"), h("dd", blobList(lane.argumentBlobs), h("pre", pretty(lane.argument)))],
					lane.result != null &&
						lane.result !== "done" && [h("dt", lane.failed ? "Failure" : "Result"), h("dd", blobList(lane.resultBlobs), h(lane.failed ? "pre.bad" : "pre", pretty(lane.result)))],
					lane.callee && [h("dt", "Invocation"), h("dd", toInvocation(lane.callee, lane.callee))]
				),
				again && lane.index && !lane.depth && h("button", { onclick: () => again.from(lane) }, `${again.word} from here…`)
			)
		);

	return h(
		"section.timeline",
		{ key: "timeline", "aria-labelledby": "time" },
		h(
			"div.row",
			h("h2", { id: "time" }, "Timeline"),
			quiet(scale.cut ? "long waits are compressed" : ""),
			choice(
				"Scale",
				[
					["linear", "Linear"],
					["short", "Compressed"]
				],
				to => (to === "short") === scale.cut,
				rescale
			)
		),
		h(
			"div.lanes",
			h(
				"div.ticks",
				{ "aria-hidden": "true" },
				h(
					"span.track",
					ticks.map(tick),
					h("span.end", { style: { right: `${(100 * (1 - scale.place(now))).toFixed(2)}%` } }, endLabel)
				)
			),
			gap ? lanes.filter(lane => !isAfterGap(lane)).map(line) : lanes.map(line),
			gap && h("p.gap", { key: "gap" }, `${number(gap.to - gap.from)} more entries`, h("button", { onclick: gap.more }, "Load more")),
			gap && lanes.filter(isAfterGap).map(line),
			!lanes.length && h("p.note.quiet", "The journal is empty.")
		)
	);
}
