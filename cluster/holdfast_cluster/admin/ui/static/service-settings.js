// The effective settings of a handler, and the dialog that overrides them.
import { h } from "./dom.js";
import * as api from "./api.js";
import { actionButton, commandLine, formDialog, previewList } from "./forms.js";
import { grid, quiet } from "./parts.js";

/** Renders the settings of one handler. `settings` are those of all handlers of the service. */
export function settingsSection(service, handler, settings, load) {
	const own = settings.filter(one => one.handler === handler);
	return h(
		"details.journal",
		{ key: "settings" },
		h("summary", h("h2", "Effective settings"), own.some(one => one.is_overridden) && quiet("with overrides")),
		grid(
			["Setting", "Value", "Set by"],
			own.map(one => [one.name, h("code", one.name), one.value, quiet(one.set_by)])
		),
		h(
			"p.below",
			actionButton("administer", "Override…", () => override(service, handler).then(load))
		)
	);
}

function override(service, handler) {
	const linesOf = ({ settings }) => settings.split("\n").filter(line => line.trim());
	const send = (values, dryRun) => api.overrideSettings(service, values.scope === "handler" ? handler : null, linesOf(values), dryRun);
	const label = ({ name, handler: its }) => `${name} of ${its}`;
	return formDialog({
		title: `Override settings of ${service}`,
		explanation: "A new setting applies from an invocation's next attempt, and a retention from the next invocation.",
		fields: [
			{
				name: "scope",
				label: "For",
				type: "select",
				options: [
					["handler", `The handler ${handler}`],
					["service", "All handlers of the service"]
				]
			},
			{ name: "settings", label: "Settings", hint: "NAME=VALUE, one per line; NAME= removes an override", type: "lines", required: true, placeholder: "retry_max_attempts=10" }
		],
		preview: async values => previewList((await send(values, true)).changes.map(one => [label(one), `from ${one.old} to ${one.new}`])),
		confirm: "Override",
		command: values => commandLine("services", "configure", values.scope === "handler" ? `${service}/${handler}` : service, linesOf(values)),
		submit: values => send(values, false),
		// The node's limits and the overrides of single handlers can take precedence, so the result shows what applies.
		result: ({ changes, settings }) => [
			h("p", "These values apply:"),
			previewList(
				changes.map(change => {
					const now = settings.find(one => label(one) === label(change));
					return [label(change), now?.value ?? "none", now && quiet(` set by ${now.set_by}`)];
				})
			)
		]
	});
}
