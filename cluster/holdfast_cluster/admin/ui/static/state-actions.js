// The dialogs that change the state of one key. An edit of values is refused if they have changed since they were read.
//
// `object` has the service, the stored key, a title, the entries with their version, the lists, and the holder of the lock.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, moment } from "./format.js";
import { checkedJson, formDialog, previewList, warning } from "./forms.js";
import { toast } from "./parts.js";

const CHARACTERS_SHOWN = 200;
const NAMES_SHOWN = 10;
const shortened = text => (text === null ? "bytes" : text.length > CHARACTERS_SHOWN ? `${text.slice(0, CHARACTERS_SHOWN)}…` : text);
const lockWarning = ({ lock }) => lock && warning(`${lock.target} is running. It continues with the state that it started with, and its later writes override this change.`);

function changes(object, set, cleared) {
	const entryOf = name => object.entries.find(entry => entry.name === name);
	const before = name => entryOf(name) && [h("del", shortened(entryOf(name).text)), " "];
	const expiry = name => entryOf(name)?.expires_at && h("p.quiet", `still expires on ${moment(entryOf(name).expires_at)}`);
	return [
		previewList([...Object.entries(set).map(([name, text]) => [name, before(name), shortened(text), expiry(name)]), ...cleared.map(name => [name, before(name), "removed"])]),
		lockWarning(object)
	];
}

const submit = ({ service, stored, version }, set, cleared) => api.editState(service, stored, set, cleared, version);

/** Sets the values in `set`, which are JSON texts by name, and clears the names in `cleared`. */
export function changeValues(object, set, cleared) {
	return formDialog({
		title: `Change ${object.title}?`,
		explanation: "The change takes effect immediately.",
		preview: async () => changes(object, set, cleared),
		confirm: `Change ${count(Object.keys(set).length + cleared.length, "value")}`,
		submit: () => submit(object, set, cleared),
		result: () => toast("Changed")
	});
}

/** Edits or clears the value `entry` as text, or sets a value whose name the user enters. */
export function editText(object, entry) {
	function editOf({ name = entry.name, value, raw, clear }) {
		return clear ? [{}, [name]] : [{ [name]: raw ? value : checkedJson("The value", value) }, []];
	}
	return formDialog({
		title: entry ? `Edit ${entry.name} of ${object.title}` : `Set a value of ${object.title}`,
		explanation: "The change takes effect immediately.",
		fields: ({ clear }) => [
			!entry && { name: "name", label: "Name", required: true },
			!clear && { name: "value", label: "Value", type: "lines", value: entry?.text },
			!clear && { name: "raw", label: "Store it unchanged; it need not be JSON", type: "checkbox" },
			entry && { name: "clear", label: "Remove this value", type: "checkbox" }
		],
		preview: async values => changes(object, ...editOf(values)),
		confirm: "Change",
		submit: values => submit(object, ...editOf(values)),
		result: () => toast("Changed")
	});
}

export function clearList(object, { key: name, length }) {
	return formDialog({
		title: `Clear the list ${name} of ${object.title}?`,
		explanation: "This removes all its items, also those that are appended while this dialog is open, and can't be undone.",
		preview: async () => [previewList([[name, count(length, "item")]]), lockWarning(object)],
		confirm: "Clear",
		danger: true,
		submit: () => api.clearList(object.service, object.stored, name),
		result: () => toast("Cleared")
	});
}

export function clearAll(object) {
	const { service, stored, title, entries, hasMore, version, lists } = object;
	return formDialog({
		title: `Clear all state of ${title}?`,
		explanation: `This removes ${hasMore ? "more than " : ""}${count(entries.length, "value")}${lists.length ? ` and ${count(lists.length, "list")}` : ""}, and can't be undone.`,
		preview: async () => [previewList(entries.slice(0, NAMES_SHOWN).map(entry => [entry.name, h("del", shortened(entry.text))])), lockWarning(object)],
		confirm: "Clear",
		danger: true,
		submit: () => api.clearState(service, stored, version),
		result: () => toast("Cleared")
	});
}
