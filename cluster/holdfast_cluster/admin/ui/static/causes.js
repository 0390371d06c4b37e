// What an invocation waits for, as a tree: each invocation is shown below the cause that leads to it, with its repair.
import { h } from "./dom.js";
import * as api from "./api.js";
import { applyRemedy } from "./bulk.js";
import { callState } from "./calls.js";
import { count, number } from "./format.js";
import { actionButton, warning } from "./forms.js";
import { advice, ago, link, quiet, richText, toInvocation, toReference } from "./parts.js";
import { perform } from "./steering.js";

const INDENTED_DEPTH_MAX = 4;
const NAMING_AN_ATTEMPT = ["running", "backing_off", "paused", "paused_by_operator", "no_session"];
const RESUMPTIONS = { paused: "Resume it…", backing_off: "Retry it now…" };
const capitalised = text => text.replace(/^[a-z](?=[a-z]* )/, letter => letter.toUpperCase());
const sentence = text => richText(capitalised(text));
export const remedySentence = text => advice(capitalised(text));

/** `member` is empty if no cancellation is safe. */
function deadlockRemedy(member) {
	if (member === "") return "They are already cancelled or undoing their work, so no cancellation is safe. Kill one, and undo its finished steps by hand.";
	return `Cancel ${member}, and the others go on. A kill would skip undos.`;
}

/** Renders the response of `api.why`. `load` is called after an action. `attempts` is the page's count for the first invocation. */
export function whySection({ invocations, deadlock, member_to_cancel, incomplete }, load, attempts) {
	const [root] = invocations,
		unshown = new Map(invocations.map(one => [one.invocation.id, one]));
	const title = deadlock.includes(root.invocation.id) ? "Deadlock: the invocation waits for itself" : deadlock.length ? "Waiting for a deadlock" : "Waiting for";
	return h(
		"section.waiting",
		{ key: "why", "aria-labelledby": "why" },
		h("h2", { id: "why" }, title),
		deadlock.length > 0 && warning(`${count(deadlock.length, "invocation")} wait for each other in a cycle. ${deadlockRemedy(member_to_cancel)}`),
		member_to_cancel ? h("p", toInvocation(member_to_cancel, "Open the one to cancel")) : null,
		causesOf(root, 0),
		incomplete && warning("Not all waits were followed: there are too many, or a partition did not answer.")
	);

	function causesOf({ invocation, causes, more_causes, waiting_updates }, depth) {
		unshown.delete(invocation.id);
		const others = causes.reduce((left, cause) => left - cause.similar, more_causes);
		const view = cause => causeView(cause, depth);
		return [causes.map(view), others > 0 && h("p.cause.quiet", `And ${count(others, "more cause")}.`), waiting_updates.map(view)];
	}

	function causeView(cause, depth) {
		const next = unshown.get(cause.leads_to);
		// The node's sentence numbers the starts of the handler.
		const hasOtherCount = attempts !== String(root.invocation.attempt) && !depth && NAMING_AN_ATTEMPT.includes(cause.kind);
		return h(
			"div.cause",
			h(
				"p",
				sentence(cause.text),
				hasOtherCount && quiet(` (attempt ${attempts}, counting the retries within attempts)`),
				cause.since_ms > 0 && quiet(" (in this state for ", ago(cause.since_ms), ")"),
				cause.similar > 0 && h("b", `, and ${number(cause.similar)} more like it`),
				!next && cause.leads_to && (deadlock.includes(cause.leads_to) ? h("b", ", which leads back into the cycle") : [" ", toInvocation(cause.leads_to, "Open")])
			),
			cause.remedy && h("p.remedy", h("span", remedySentence(cause.remedy_for_people || cause.remedy)), cause.usage && link("limits", {}, "Change the limit")),
			next && h(depth < INDENTED_DEPTH_MAX ? "div.branch" : "div", { key: cause.leads_to }, heading(next, cause), causesOf(next, depth + 1))
		);
	}

	function heading({ invocation, causes }, cause) {
		const repair = causes.find(one => one.repair)?.repair;
		const { id, status, failed } = invocation;
		const button = (verb, label) => actionButton("operate", label, async () => (await perform(verb, await api.invocations(`id = ${api.quote(id)}`))) && load());
		const isInTheWay = status !== "completed" && (cause.kind === "holder" || cause.kind === "object" || deadlock.includes(id));
		return h(
			"p.awaited",
			toReference(invocation),
			callState(failed ? "failed" : status),
			repair && actionButton("operate", RESUMPTIONS[status], async () => (await applyRemedy(repair)) && load()),
			isInTheWay && [button("cancel", "Cancel it…"), button("kill", "Kill it…")]
		);
	}
}
