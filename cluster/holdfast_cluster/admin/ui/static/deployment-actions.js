// The dialogs that register, move and remove deployments, and that ramp or roll back to a version of workers.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { actionButton, commandLine, formDialog, InputError, namedValues, previewList, warning } from "./forms.js";
import { advice, coversNamespace, link, toast } from "./parts.js";

const isHttp = address => /^\s*https?:/i.test(address ?? "");
const isLambda = address => /^\s*arn:/.test(address ?? "");
const addressOf = ({ address }) => ({ [isLambda(address) ? "arn" : "uri"]: address.trim() });
const notes = texts => texts.map(text => h("p", advice(text)));
const servicesOf = ({ services }) => previewList(services.map(one => [one.name, `revision ${one.revision}, ${count(one.handlers.length, "handler")}`]));
const pairs = (option, named) => Object.entries(named).flatMap(([name, value]) => [option, `${name}=${value}`]);

const OUTCOMES = {
	created: ["A new deployment will receive the new invocations of these services.", "Registered. New invocations of these services go there."],
	overwritten: ["The deployment at this address will be updated. Its invocations continue on the new code.", "The deployment was updated."],
	unchanged: ["This address is registered already, and nothing will change.", "Nothing was changed: this address is registered already."]
};

export function registerDeployment() {
	const bodyOf = values => ({
		...addressOf(values),
		force: values.force,
		breaking: values.breaking,
		metadata: namedValues("Metadata", values.metadata),
		...(isHttp(values.address) && { additional_headers: namedValues("Headers", values.headers), use_http_11: values.http1 }),
		...(isLambda(values.address) && { assume_role_arn: values.role.trim() || null })
	});
	const describe = (registration, tense) => [h("p", OUTCOMES[registration.outcome][tense]), servicesOf(registration), notes(registration.info.map(note => note.message))];
	return formDialog({
		title: "Register a deployment",
		explanation: "The node connects to the address and discovers its services, so the address must be reachable from the nodes.",
		fields: ({ address }) => [
			{ name: "address", label: "Address", hint: "host:port, an http:// or https:// URI, or a Lambda ARN", required: true, placeholder: "127.0.0.1:9080" },
			isHttp(address) && { name: "headers", label: "Headers", hint: "NAME=VALUE, one per line", type: "lines" },
			isHttp(address) && { name: "http1", label: "Use HTTP/1.1", type: "checkbox" },
			isLambda(address) && { name: "role", label: "Role to assume", hint: "an ARN; optional" },
			{ name: "metadata", label: "Metadata", hint: "NAME=VALUE, one per line", type: "lines" },
			{ name: "breaking", label: "Accept that a service changes its type", type: "checkbox" },
			{ name: "force", label: "Create a new revision even if nothing changed", type: "checkbox" }
		],
		preview: async values => describe(await api.registerDeployment({ ...bodyOf(values), dry_run: true }), 0),
		confirm: "Register",
		command(values) {
			const { metadata, additional_headers: headers = {}, use_http_11, assume_role_arn, force, breaking } = bodyOf(values);
			const options = [
				...pairs("-m", metadata),
				...Object.keys(headers).flatMap(name => ["-H", `${name}=@FILE`]), // The values may be secrets.
				...(assume_role_arn ? ["--assume-role", assume_role_arn] : [])
			];
			return commandLine("deployments", "register", values.address.trim(), options, use_http_11 && "--http1", force && "--force", breaking && "--breaking");
		},
		submit: values => api.registerDeployment(bodyOf(values)),
		result: registration => describe(registration, 1)
	});
}

export function moveDeployment({ id, address }) {
	const move = (values, dry_run) => api.moveDeployment(id, { ...addressOf(values), force: values.force, dry_run });
	return formDialog({
		title: `Move ${address}`,
		explanation: "The deployment keeps its id, and its invocations continue at the new address, which must offer all its handlers.",
		fields: [
			{ name: "address", label: "New address", required: true },
			{ name: "force", label: "Move even if handlers are missing or have another type", type: "checkbox" }
		],
		async preview(values) {
			const [moved, counted] = await Promise.all([move(values, true), countedDeployment(id)]);
			return [
				previewList([
					["From", address],
					["To", moved.address],
					["Unfinished invocations", number(counted.pinned_invocations)]
				]),
				notes(moved.info.map(note => note.message))
			];
		},
		confirm: "Move",
		command: values => commandLine("deployments", "move", id, values.address.trim(), values.force && "--force"),
		submit: values => move(values, false),
		result: moved => [h("p", `The deployment is at ${moved.address}.`), notes(moved.info.map(note => note.message))]
	});
}

async function countedDeployment(id) {
	const found = (await api.countedDeployments()).find(one => one.id === id);
	if (!found) throw new InputError("The deployment has been removed.");
	return found;
}

export const FALLBACK = "It takes the calls that a newer version can't run.";

export function removeDeployment({ id }, name) {
	return formDialog({
		title: `Remove ${name}?`,
		explanation: "No more invocations are sent there.",
		fields: [{ name: "force", label: "Remove it even if it is in use", type: "checkbox" }],
		async preview({ force }) {
			const { address, services, pinned_invocations: pinned, drained, is_fallback } = await countedDeployment(id);
			if (drained) return h("p", "It is not in use: no invocation needs it, and it takes no calls.");
			const latest = services.filter(one => one.latest).map(one => one.name);
			if (is_fallback && !pinned && !latest.length) return warning(FALLBACK, " Without it, they fail or wait there.");
			const uses = [pinned > 0 && count(pinned, "unfinished invocation"), latest.length > 0 && `the latest revision of ${latest.join(", ")}`];
			const use = `It is in use: it has ${uses.filter(Boolean).join(" and ")}.`;
			if (!force) throw new InputError(use);
			return warning(
				use,
				pinned > 0 && " Those invocations can't continue there.",
				address.startsWith("worker://") && " Its workers are refused from then on, also those that return."
			);
		},
		confirm: "Remove",
		danger: true,
		command: ({ force }) => commandLine("deployments", "remove", id, force && "--force"),
		submit: ({ force }) => api.removeDeployment(id, force),
		result: () => toast(`Removed ${name}.`)
	});
}

export function removeDrainedDeployments() {
	let drained;
	return formDialog({
		title: "Remove unused deployments?",
		explanation: "These have no unfinished invocation, and take no calls.",
		async preview() {
			drained = (await api.countedDeployments()).filter(one => one.drained);
			if (!drained.length) throw new InputError("Every deployment is in use.");
			return previewList(drained.map(one => [one.address, one.id]));
		},
		confirm: "Remove",
		danger: true,
		command: () => commandLine("deployments", "remove", "--drained"),
		submit: () => api.removeDeployments(drained.map(one => one.id)),
		result: ({ succeeded, failed }) => [h("p", `Removed ${count(succeeded.length, "deployment")}.`), failed.map(one => warning(one.error))]
	});
}

/** Sets a version's share of the new invocations. */
export function rampWorkers(version, current) {
	const shareOf = ({ share }) => {
		const digits = /^\s*(\d{1,3})\s*%?\s*$/.exec(share)?.[1];
		if (!digits || Number(digits) > 100) throw new InputError("Enter a whole percentage from 0 to 100.");
		return Number(digits);
	};
	const describe = ({ notes: texts }, sentence) => [h("p", sentence), texts.map(text => warning(advice(text)))];
	return formDialog({
		title: `Set the share of ${version}`,
		explanation: "It becomes the newest version and gets this share of the new invocations, by key for objects and workflows. 100 promotes it.",
		fields: [{ name: "share", label: "Share", hint: "in percent", required: true, placeholder: String(current) }],
		preview: async values => describe(await api.rampWorkers(version, shareOf(values), true), `It will have a share of ${shareOf(values)}%.`),
		confirm: "Set share",
		command: values => commandLine("workers", "ramp", version, String(shareOf(values))),
		submit: values => api.rampWorkers(version, shareOf(values), false),
		result: answer => describe(answer, "The share is set.")
	});
}

/** Renders the trouble of a crashing or failing release, with a button that rolls back to the version before it, if there is one. */
export function troubleNotice({ summary, previous_version: previous }, load) {
	const offer = previous && coversNamespace() && actionButton("operate", `Roll back to ${previous}…`, () => rollBackWorkers(previous).then(load), { class: "primary" });
	return h(
		"div.crash",
		{ role: "alert" },
		h(
			"p.bad",
			summary.replace(/^[a-z](?=[a-z]* )/, letter => letter.toUpperCase())
		),
		offer || h("p", link("", {}, "Home"), " has the remedy.")
	);
}

/** Makes a version of workers the latest again. Without `version` the user enters one, which may have been removed. */
export function rollBackWorkers(version) {
	const describe = ({ changed, deployment, notes: texts }, sentence) => [
		h("p", changed ? (deployment ? sentence : "The version had been removed:") : "This version is the latest already."),
		deployment && previewList(deployment.services.map(one => [one.name, `revision ${one.revision}`])),
		texts.map(text => warning(advice(text)))
	];
	return formDialog({
		title: version ? `Roll back to ${version}?` : "Roll back to a version",
		explanation: "New invocations, schedules and limits follow this version, even while it has no workers, until a new version connects or one is promoted.",
		fields: [!version && { name: "version", label: "Version", required: true }],
		preview: async values => describe(await api.rollBackWorkers(version ?? values.version, true), "It will be the latest for these services."),
		confirm: "Roll back",
		command: values => commandLine("workers", "rollback", version ?? values.version),
		submit: values => api.rollBackWorkers(version ?? values.version, false),
		result: answer => describe(answer, "It is the latest for these services.")
	});
}
