// The page of one invocation: what it waits for, its timeline and journal, and the available actions.
import { h } from "./dom.js";
import * as api from "./api.js";
import { attemptsOf } from "./attempts.js";
import { callTree } from "./calls.js";
import { remedySentence, whySection } from "./causes.js";
import { learnDeployments, versionName } from "./deployment-choice.js";
import { clock, count, duration, moment, number, took } from "./format.js";
import { actionButton, warning } from "./forms.js";
import { holdNote } from "./hold.js";
import { newRuns } from "./new-runs.js";
import { loadOpenCalls, openCallsNote } from "./open-calls.js";
import { ago, copy, facts, grid, hiddenPayloads, icon, link, may, part, quiet, seesPayloads, state, tags, target, stateInDetail, stateOf, toInvocation, url } from "./parts.js";
import { awaited, sendSignal } from "./signals.js";
import { ACTIONS, allows, actionLabel, perform, resetFrom, restartFrom } from "./steering.js";
import { stepResultButton } from "./step-result.js";
import { endIdleTimers, lanesOf, timeline } from "./timeline.js";
import { blobList, valueSection } from "./values.js";

const PART = 200;
const ITEMS = 100;
const SHORT_TIMELINE_LANES = 20; // A longer timeline would hide the calls, so they go above it.
/** An operator's actions, and failures that end no attempt, can have the same attempt number. */
const describeAttempts = (first, last, times) =>
	first.attempt < last.attempt ? `attempts ${first.attempt} to ${last.attempt}, the last ` : `attempt ${last.attempt}, ${times > 1 ? `${times} times, the last ` : ""}`;
const TONES = { debug: "quiet", error: "bad", critical: "bad" };

/** Whether the row only shows an earlier run or an unconsumed message, and so can't be run. */
const isRecord = row => Boolean(row.earlier_run_of || row.unconsumed);

const canRunAgain = row => !isRecord(row) && !row.isUpdate && !row.isSuperseded && row.hasJournal;

/** Returns whether the node would carry out an action. The list of invocations only looks at the state. */
function offers(verb, row) {
	if (!allows(verb, row)) return false;
	if (isRecord(row)) return verb === "purge";
	if (verb === "cancel") return !(row.isUpdate && row.status === "pending"); // Its run has received it.
	if (verb === "reset") return canRunAgain(row);
	return verb !== "restart-as-new" || (row.target_service_ty !== "workflow" && !row.isBatchRun && canRunAgain(row));
}

export default function invocation({ parts: [id], draw, load, go }) {
	const inner = new Map(); // The journals of expanded callees.
	const deployments = new Map();
	let lead = []; // The entries loaded from the start of a long journal.
	const items = []; // The items of the invocation's stream.
	let next = 0,
		hasExpired = false; // Whether the stream's items have been deleted.
	const calls = callTree(id, draw);
	const hold = holdNote(id, draw);
	const repairs = newRuns(draw);
	let why = null, // The explanation, or { error }.
		openCalls = null, // Those of a held invocation, or { error }.
		following = null; // The latest run of `followWaits`.
	let isUpdate = null;
	let showsJournal = false; // Its table is rendered only while it is open.
	let scale = "auto",
		name = id;

	return {
		title: name,
		every: 1500,
		async load() {
			const rows = api.invocations(`id = ${api.quote(id)}`);
			const [[row], first, lines] = await Promise.all([
				rows,
				api.journal(id, 0, PART),
				seesPayloads() ? api.logs(id) : [],
				rows.then(([found]) => found && seesPayloads(found.target_service_name) && emitted())
			]);
			if (!row) throw new api.ApiError("invocation not found; a completed invocation is removed after its retention period", 404);
			const journal = await rest(first),
				called = journal.journal.filter(entry => entry.entry_type.endsWith("CallInvocationId")).map(entry => entry.detail);
			const callees = called.length ? await api.invocations(`id IN ${api.list(called.slice(0, 200))} ORDER BY created_at`) : [];
			const callers = [];
			for (let by = row.invoked_by_id; by?.startsWith("inv_") && callers.length < 6; by = callers[0].invoked_by_id) {
				const [caller] = await api.invocations(`id = ${api.quote(by)}`);
				if (!caller) break;
				callers.unshift(caller);
			}
			Object.assign(row, { isUpdate: (isUpdate ??= await api.isUpdate(row)), hasJournal: journal.journal.length > 0, isSuperseded: first.is_superseded });
			row.isBatchRun = callers.at(-1)?.batch_id === id; // A batch's first item counts as the caller of its run.
			this.title = row.target;
			repairs.search(row);
			await learnDeployments(deployments, [row]);
			// Thousands of calls take a while to follow, so the page of a long journal opens without them.
			const opensEarly = first.next && !following;
			await following;
			following = followWaits(row, first.next || called.length);
			if (opensEarly) following.then(draw);
			else await following;
			return { row, journal, callees, callers, lines };
		},
		view({ row, journal, callees, callers, lines }) {
			const createdAt = Date.parse(row.created_at),
				now = row.completed_at ? Date.parse(row.completed_at) : Date.now();
			const known = new Map(callees.map(callee => [callee.id, callee]));
			const input = journal.journal.find(entry => entry.entry_type === "Command: Input");
			if (row.unconsumed) return [title(row), message(row, input)];
			const lanes = lanesOf(row, journal, known, inner, now);
			if (why?.invocations) endIdleTimers(lanes, why.invocations[0]);
			const unfold = async callee => {
				if (inner.has(callee)) return;
				inner.set(callee, null);
				const [[its], entries] = await Promise.all([api.invocations(`id = ${api.quote(callee)}`), api.journal(callee, 0, PART).catch(() => null)]);
				if (its && entries) inner.set(callee, { row: its, journal: entries, known: new Map() });
				draw();
			};
			return [
				callers.length > 0 &&
					h(
						"nav.callers",
						{ label: "Callers" },
						callers.map(caller => [link(`invocations/${caller.id}`, {}, state(stateOf(caller), ""), target(caller)), icon("call")])
					),
				title(row, lanes),
				about(row, journal),
				row.completed_at && repairs.view(row),
				row.detailed_status === "held" && [hold(journal), openCalls && openCallsNote(openCalls, load)],
				row.standing_work && warning(`Some of its work was not undone: ${row.standing_work}. A new run would repeat that work, so check its effects first.`),
				!row.completed_at && waits(attemptsOf(row, journal.events).text),
				row.completion_failure && !repairs.exist() && waysOut(),
				journal.awaiting.length > 0 && awaited(row, journal.awaiting, load),
				failures(row, journal),
				lanes.length > SHORT_TIMELINE_LANES && calls.view(),
				row.completed_at && !journal.journal.length
					? h("p.note", icon("warning"), "The journal has been removed: it is retained for journal_retention after completion.")
					: (lanes.length > 0 || !row.batch_id) &&
						timeline({
							lanes,
							createdAt,
							now,
							row,
							scale,
							gap: journal.gap,
							rescale: to => ((scale = to), draw()),
							unfold,
							again: may("operate", row.target_service_name) && runAgain(row)
						}),
				lanes.length <= SHORT_TIMELINE_LANES && calls.view(),
				h(
					"div.pair",
					valueSection(row, "input", input?.detail, input?.blobs),
					row.completed_at &&
						(row.completion_failure
							? h("section", h("h2", "Failure"), h("pre.bad", row.completion_failure), journal.stacktrace && h("pre", trace(journal.stacktrace)))
							: valueSection(row, "output", journal.omitted_output_bytes ? `(${number(journal.omitted_output_bytes)} bytes)` : journal.output, journal.output_blobs))
				),
				!seesPayloads(row.target_service_name) && hiddenPayloads("The input, the result, the log and the stream are"),
				hasExpired && part("Stream", warning("The stream has expired, and its items were removed: it is retained for stream_retention after completion.")),
				!hasExpired && items.length > 0 && part("Stream", items.length > ITEMS && quiet(`The last ${ITEMS} of ${number(items.length)}`), h("pre", items.slice(-ITEMS).join("\n"))),
				lines.length > 0 &&
					part(
						"Log",
						h(
							"pre",
							lines.map(line => h("span", { class: TONES[line.level] ?? "own", title: `${line.logger}, start ${line.attempt} of the handler` }, `${clock(line.at)} ${line.text}\n`))
						)
					),
				journal.journal.length > 0 && entries(journal, createdAt)
			];
		}
	};

	async function followWaits(row, mayHaveCalls) {
		[why, openCalls] = await Promise.all([
			(!row.completed_at || row.detailed_status === "failed_by_error") && api.why(id).catch(error => ({ error })),
			row.detailed_status === "held" && loadOpenCalls(id).catch(error => ({ error })),
			mayHaveCalls ? calls.load() : calls.clear()
		]);
	}

	function waits(attempts) {
		if (why?.invocations) return whySection(why, load, attempts);
		return h("section", { key: "why" }, why ? warning(`What it waits for is not known: ${why.error.message}`) : quiet("Finding out what it waits for…"));
	}

	/** The node's advice if a signal, an answer or an event of the wrong type has failed the invocation. */
	function waysOut() {
		if (why?.error) return warning(`Advice on this failure can't be loaded: ${why.error.message}`);
		const ways = why?.invocations?.[0].ways_out ?? [];
		return (
			ways.length > 0 &&
			part(
				"How to repair it",
				ways.map(way => h("div.cause", h("p", remedySentence(way), ".")))
			)
		);
	}

	/** Loads new stream items. Each part replaces all items from its index on. */
	async function emitted() {
		const page = await api.stream(id, next);
		for (const { index, items: more } of page.parts) items.splice(index, Infinity, ...more);
		[next, hasExpired] = [page.next, page.expired];
	}

	/** Adds the end of a long journal to its first page. The entries in between are loaded on request. */
	async function rest(first) {
		if (!first.next) return first;
		if (!lead.length) lead = first.journal;
		const from = Math.max(lead.length, first.size - PART);
		const { journal } = await api.journal(id, from);
		return { ...first, journal: [...lead, ...journal], gap: from > lead.length && { from: lead.length, to: from, more } };
	}

	async function more() {
		const { journal } = await api.journal(id, lead.length, PART);
		lead.push(...journal);
		load();
	}

	function title(row, lanes = []) {
		const fits = Object.entries(ACTIONS).filter(([verb]) => offers(verb, row));
		// An update and an item of a batch have no handler of their own, which could read a signal.
		const isBatchItem = row.batch_id || why?.invocations?.[0].causes.some(cause => cause.kind === "batch");
		return h(
			"header.head",
			row.unconsumed ? state("failed", `unconsumed ${row.unconsumed}`) : stateInDetail(row),
			h("h1", target(row)),
			h("span.grow"),
			h(
				"div.actions",
				{ role: "toolbar", label: "Actions" },
				may("operate", row.target_service_name) &&
					fits.map(([verb]) => actionButton("operate", actionLabel(verb, 1), () => act(verb, row), { class: verb === "resume" && row.status !== "suspended" && "primary" })),
				may("operate", row.target_service_name) && stepResultButton(row, lanes, () => load()),
				!row.completed_at && !row.isUpdate && !isBatchItem && may("call", row.target_service_name) && actionButton("call", "Signal…", () => sendSignal(row).then(load))
			)
		);
	}

	async function act(verb, row) {
		const answer = await perform(verb, [row], { deployment: why?.invocations?.[0].causes.find(one => one.repair?.action === verb)?.repair.deployment });
		const isGone = verb === "purge" && answer && !(await api.invocations(`id = ${api.quote(id)}`)).length;
		isGone ? go("invocations") : load();
	}

	/** An unconsumed message has never run, so it has no duration, attempts or timeline. */
	function message(row, input) {
		return [
			facts([
				["Id", copy(row.id)],
				["Recorded", h("time", { datetime: row.created_at }, moment(row.created_at))],
				["Meant for", toInvocation(row.recipient_id, h("code", row.recipient_id))]
			]),
			warning(`This ${row.unconsumed} was accepted, but no handler has used it. If it still matters, send its value again where it belongs.`),
			h("div.pair", valueSection(row, "input", input?.detail, input?.blobs, "Value"), h("section", h("h2", "Reason"), h("pre.bad", row.completion_failure))),
			!seesPayloads() && hiddenPayloads("The value is")
		];
	}

	function about(row, journal) {
		return facts([
			["Id", copy(row.id)],
			["Duration", row.completed_at ? duration(took(row)) : [ago(row.created_at), " so far"]],
			[
				"Started",
				h("time", { datetime: row.created_at }, moment(row.created_at)),
				row.invoked_by === "schedule"
					? [" by the schedule ", link(`schedules/${url(row.invoked_by_id)}`, {}, row.invoked_by_id)]
					: ` by ${{ ingress: "a client", service: "a handler" }[row.invoked_by] ?? "an operator"}`
			],
			journal.calling_service && ["Caller", journal.calling_service],
			journal.calling_token && ["Caller", `token ${journal.calling_token}`],
			row.cancelled_at && ["Cancelled", ago(row.cancelled_at), " ago", row.completion_failure ? "" : ", but its handler went on"],
			row.unread_signals > 0 && ["Unread signals", h("span.bad", number(row.unread_signals))],
			row.earlier_run_of && ["Earlier run of", toInvocation(row.earlier_run_of, h("code", row.earlier_run_of))],
			row.earlier_run_id && [
				row.resets ? "Reset" : "Replaces",
				row.resets > 1 ? `${row.resets} times; ` : row.resets ? "once; " : "",
				toInvocation(row.earlier_run_id, "the run before")
			],
			["Attempts", attemptsOf(row, journal.events).text],
			journal.failure_worker && ["Failed on", link("deployments", {}, h("code", journal.failure_worker))],
			row.batch_id && ["Batch", toInvocation(row.batch_id, "the run that handles this item")],
			row.pinned_deployment_id && deployment(row.pinned_deployment_id),
			row.idempotency_key && ["Idempotency key", h("code", row.idempotency_key)],
			tags(row).length > 0 && ["Attributes", tags(row)],
			["Partition", link("cluster", {}, String(row.partition))]
		]);
	}

	function deployment(pinned) {
		const known = deployments.get(pinned),
			version = versionName(known);
		const to = link(`invocations?deployment=${pinned}`, { title: pinned }, version ?? known?.address ?? h("code", pinned));
		return [version ? "Version" : "Deployment", to, !known && quiet(" (removed)")];
	}

	/** Returns how the invocation can run again from a line of its timeline, if it can. */
	function runAgain(row) {
		const isEndedRun = row.completed_at && row.target_service_ty === "workflow"; // It keeps its id, so it can't be restarted.
		if (offers("reset", row) || (isEndedRun && canRunAgain(row))) return { word: "Reset", from: lane => resetFrom(row, lane).then(() => load()) };
		return offers("restart-as-new", row) && { word: "Restart", from: lane => restart(row, lane) };
	}

	async function restart(row, lane) {
		const restarted = await restartFrom(row, lane);
		if (restarted) go(`invocations/${restarted}`);
	}

	function failures(row, { events, stacktrace }) {
		if (!events.length) return null;
		const groups = [];
		for (const event of attemptsOf(row, events).events) {
			const last = groups.at(-1);
			if (last && last[0].message === event.message) last.push(event);
			else groups.push([event]);
		}
		const latest = groups.findLast(same => same[0].message);
		return part(
			"Failures and operator actions",
			groups.reverse().map(same => {
				const [first, last] = [same[0], same.at(-1)];
				const workers = [...new Set(same.map(event => event.worker).filter(Boolean))];
				const where = workers.length > 0 && `, ${same.every(event => event.worker) ? "on" : "some on"} ${workers.join(", ")}`;
				return h(
					"details.failure",
					{ key: `${first.at} ${first.message}`, open: !row.completed_at },
					h(
						"summary",
						last.message ? icon("failed", "bad") : icon(last.then === "paused" ? "paused" : "running"),
						h("code", last.message ?? `${last.then === "paused" ? "paused" : "resumed"} by an operator`),
						quiet(describeAttempts(first, last, same.length), ago(last.at), " ago", where)
					),
					same === latest && stacktrace && !row.completed_at && h("pre", trace(stacktrace))
				);
			})
		);
	}

	/** Renders a traceback with the user's frames highlighted and library frames dimmed. */
	function trace(text) {
		return text.split(/(?=^ {2}File )/m).map(piece => h("span", { class: /site-packages|\/lib\/python|holdfast\//.test(piece) ? "quiet" : "own" }, piece));
	}

	function entries({ journal: all, size }, createdAt) {
		const patches = new Set(all.filter(entry => entry.purpose === "patch").map(entry => entry.completion_id));
		return h(
			"details.journal",
			{ key: "journal", ontoggle: event => ((showsJournal = event.target.open), draw()) },
			h("summary", h("h2", "Journal"), quiet(count(size, "entry", "entries"), all.length < size && `, ${number(all.length)} shown`)),
			h("p.quiet", "Replay the handler against this journal locally, without side effects: ", copy(`holdfast invocations replay ${id} app.py`)),
			showsJournal &&
				grid(
					["##", "#After", "Entry", "Name", "Line", "Detail"],
					all.map(entry => [
						null,
						String(entry.index),
						`+${duration(Date.parse(entry.appended_at) - createdAt)}`,
						[entry.entry_type.startsWith("Notification") && quiet("↳ "), entry.cancels ? "CancelOn" : patches.has(entry.completion_id) ? "Patch" : entry.entry_type.split(": ")[1]],
						entry.purpose === "patch" ? entry.marker : entry.name,
						h("code", entry.issued_line ?? entry.issued_at),
						[h("code.detail", { title: entry.detail }, entry.detail), blobList(entry.blobs)]
					])
				)
		);
	}
}
