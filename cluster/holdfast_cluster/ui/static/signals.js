// The dialogs that send a signal to an invocation, and that resolve or reject an awakeable that it waits for.
import { h } from "./dom.js";
import * as api from "./api.js";
import { checkedJson, commandLine, formDialog, InputError } from "./forms.js";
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
		: { name: "value", label: "Value", hint: "JSON; empty for none", type: "lines", placeholder: '{"approved": true}' }
];
const rejects = values => values.outcome === "reject";
const bodyOf = values => (rejects(values) ? values.message : values.value.trim() ? checkedJson("The value", values.value) : undefined);

/** Sends a signal to the invocation `row`. `name` is the signal that it waits for, if any. */
export function sendSignal(row, name = "") {
	// A signal that is sent again after a lost response is delivered once.
	const keys = new Map();
	return formDialog({
		title: `Send a signal to ${row.target}`,
		explanation: "The handler receives it when it waits for a signal of this name. A signal can't be taken back.",
		fields: values => [{ name: "name", label: "Name", value: name, required: true }, ...outcomeFields(values)],
		confirm: "Send",
		command: values => commandLine("invocations", "signal", row.id, values.name, rejects(values) ? ["--reject", values.message] : values.value),
		submit(values) {
			const signal = JSON.stringify(values);
			if (!keys.has(signal)) keys.set(signal, api.randomKey());
			return api.signal(row.id, values.name, rejects(values), bodyOf(values), keys.get(signal));
		},
		result: (_, update) => follow([row.id], h("p", "The signal was delivered."), update)
	});
}

/** Completes the awakeable `id`, which the invocation `row` waits for. */
export function completeAwakeable(row, id) {
	return formDialog({
		title: `Complete an awakeable of ${row.target}`,
		explanation: ["The handler that waits for ", h("code", id), " continues. An awakeable is completed only once."],
		fields: outcomeFields,
		confirm: values => (rejects(values) ? "Reject" : "Resolve"),
		command: values => commandLine("awakeables", values.outcome, id, rejects(values) ? values.message : values.value),
		async submit(values) {
			const body = bodyOf(values);
			// The node accepts and ignores a second completion, which would look like a success.
			const { awaiting } = await api.journal(row.id, 0, 1);
			if (!awaiting.some(one => one.id === id)) throw new InputError("Nothing was sent: the invocation does not wait for this awakeable any more.");
			await api.completeAwakeable(id, rejects(values), body);
			return values.outcome;
		},
		result: (outcome, update) => follow([row.id], h("p", `The awakeable was ${outcome === "reject" ? "rejected" : "resolved"}.`), update)
	});
}
