// The dialogs that send a signal to an invocation, that answer its question, and that resolve or reject an awakeable that it waits for.
import { h } from "./dom.js";
import * as api from "./api.js";
import { actionButton, checkedJson, commandLine, formDialog, InputError, warning } from "./forms.js";
import { copy, link, may, part, quiet, until, url } from "./parts.js";
import { schemaForm } from "./schema-form.js";
import { follow } from "./steering.js";

const outcomeFields = ({ outcome }) => [
	{
		name: "outcome",
		label: "Outcome",
		type: "select",
		options: [
			["resolve", "A value"],
			["reject", "A terminal error"]
		]
	},
	outcome === "reject"
		? { name: "message", label: "Error message", required: true }
		: { name: "value", label: "Value", hint: "JSON; empty for none. The node can't check its type, and a wrong one raises a terminal error in the handler.", type: "lines" }
];
const rejects = values => values.outcome === "reject";
const bodyOf = values => (rejects(values) ? values.message : values.value.trim() ? checkedJson("The value", values.value) : undefined);

/** Sends a signal to the invocation `row`. `name` is the signal that it waits for, if any. */
export function sendSignal(row, name = "") {
	// A signal that is sent again after a lost response is delivered once, and reported as the first time.
	const keys = new Map();
	return formDialog({
		title: `Send a signal to ${row.target}`,
		explanation: "The handler receives it when it waits for a signal of this name. A signal can't be taken back.",
		fields: values => [{ name: "name", label: "Name", value: name, required: true }, ...outcomeFields(values)],
		confirm: "Send",
		command: values => commandLine("invocations", "signal", row.id, values.name, rejects(values) ? ["--reject", values.message] : values.value),
		async submit(values) {
			if (values.name === api.UPDATE_SIGNAL) throw new InputError("Nothing was sent: a signal can't call an update.");
			const signal = JSON.stringify(values),
				body = bodyOf(values);
			if (!keys.has(signal)) keys.set(signal, { key: api.randomKey(), awaiting: (await api.journal(row.id, 0, 1)).awaiting });
			const { key, awaiting } = keys.get(signal);
			await api.signal(row.id, values.name, rejects(values), body, key);
			return deliveryReport(values.name, awaiting);
		},
		result: (report, update) => follow([row.id], report, update)
	});
}

/** Says what has become of a signal, given what the invocation was `awaiting` when it was sent. */
function deliveryReport(name, awaiting) {
	const awaits = wanted => awaiting.some(one => one.name === wanted);
	if (awaits(name)) return h("p", "The signal was delivered.");
	return warning(
		"The signal is stored, but the handler was not waiting for it. It has no effect until the handler waits for a signal of this name.",
		awaits(api.UPDATE_SIGNAL) && " The run waits for updates, and a signal calls none of them."
	);
}

/** Completes the awakeable `id`, which the invocation `row` waits for. */
function completeAwakeable(row, id) {
	return formDialog({
		title: `Complete an awakeable of ${row.target}`,
		explanation: ["The handler that waits for ", h("code", id), " continues. An awakeable is completed only once."],
		fields: outcomeFields,
		confirm: values => (rejects(values) ? "Reject" : "Resolve"),
		command: values => commandLine("awakeables", values.outcome, id, rejects(values) ? values.message : values.value),
		async submit(values) {
			await sendOutcome(row, id, rejects(values), bodyOf(values));
			return values.outcome;
		},
		result: (outcome, update) => follow([row.id], h("p", `The awakeable was ${outcome === "reject" ? "rejected" : "resolved"}.`), update)
	});
}

async function sendOutcome(row, id, isRejection, body) {
	// The node accepts and ignores a second completion, which would look like a success.
	const { awaiting } = await api.journal(row.id, 0, 1);
	if (!awaiting.some(one => one.id === id)) throw new InputError("Nothing was sent: the invocation does not wait for this awakeable any more.");
	await api.completeAwakeable(id, isRejection, body);
}

/** Answers or declines a question of `ctx.ask`. The node checks the answer against the whole schema. */
function answerQuestion(row, id, question) {
	const form = schemaForm("Answer", question.schema);
	return formDialog({
		title: `${row.target} asks`,
		explanation: h("b.question", question.message),
		fields: ({ declines }) => [
			...(declines ? [{ name: "reason", label: "Reason", required: true }] : form.fields),
			{ name: "declines", type: "checkbox", label: "Decline to answer", hint: "The handler gets the error Unanswered." }
		],
		confirm: ({ declines }) => (declines ? "Decline" : "Answer"),
		async submit(values) {
			await sendOutcome(row, id, values.declines, values.declines ? values.reason : form.json(values));
			return values.declines ? "declined" : "answered";
		},
		result: (outcome, update) => follow([row.id], h("p", `The question was ${outcome}.`), update)
	});
}

/** Renders what the invocation `row` awaits from outside. `load` is called after an action. */
export function awaited(row, awaiting, load) {
	const button = (label, open, props) => may("call", row.target_service_name) && actionButton("call", label, () => open().then(load), props);
	function line({ type, id, name, question }) {
		if (name === api.UPDATE_SIGNAL)
			return [
				quiet("update"),
				h("span", "Call one of the updates of ", link(`services/${url(row.target_service_name)}`, {}, row.target_service_name), " with the key ", h("b", row.target_service_key))
			];
		if (!id) return [quiet(type), h("b", name), button("Send…", () => sendSignal(row, name))];
		if (!question) return [quiet(type), copy(id), button("Resolve or reject…", () => completeAwakeable(row, id))];
		const expiry = question.expires_at && quiet("expires ", until(question.expires_at));
		return [quiet("question"), h("b.question", question.message), expiry, button("Answer…", () => answerQuestion(row, id, question), { class: "primary" })];
	}
	return part(
		"Awaited from outside",
		h(
			"ul.list",
			awaiting.map(one => h("li", { key: one.id ?? one.name }, line(one)))
		)
	);
}
