// The limits page: the operators' rules, the limits that are in use with their queues, and those that the code declares.
import { h } from "./dom.js";
import * as api from "./api.js";
import { count, number } from "./format.js";
import { actionButton, commandLine, formDialog, InputError, previewList, warning } from "./forms.js";
import { ago, coversNamespace, empty, grid, head, incomplete, link, part, quiet, state, toast, toReference, until, url } from "./parts.js";

const UNLIMITED_AT_ONCE = 1_000_000_000;
const SHOWN = 200;
const HOLDERS_SHOWN = 3;

/** Returns whether a rule's pattern matches a limit's name. A * matches the rest of a part, but by itself no scope. */
function matches(pattern, name) {
	const [wanted, parts] = [pattern.split("/"), name.split("/")];
	const fits = (part, n) => (part === "*" ? !parts[n].startsWith("@") : part.endsWith("*") ? parts[n].startsWith(part.slice(0, -1)) : part === parts[n]);
	return wanted.length === parts.length && wanted.every(fits);
}

const concurrencyText = atOnce => (atOnce == null ? "" : atOnce >= UNLIMITED_AT_ONCE ? "unlimited" : String(atOnce));
const rateText = ({ rate, burst }) => (rate ? `${rate}${burst ? ` in bursts of ${number(burst)}` : ""}` : "");
const sum = (limits, column) => limits.reduce((total, one) => total + one[column], 0);
const concurrency = ({ at_once }, otherwise) => (at_once === 0 ? state("paused", "stopped") : concurrencyText(at_once) || quiet(otherwise));

/** Returns the path of the list of invocations that wait for a limit. */
export function toQueue(name) {
	return `invocations?where=${url(`id IN (SELECT id FROM limit_waits WHERE name = ${api.quote(name)})`)}`;
}

/** Names the oldest holders in the trouble of a stuck limit. */
export const holdersOf = ({ involved }) => [
	involved.slice(0, HOLDERS_SHOWN).map((one, n) => [n ? ", " : "Held by ", toReference(one)]),
	involved.length > HOLDERS_SHOWN && " and others"
];

/** Returns the limits in the metadata of services and handlers. One without a name is named after its owner. */
export function declaredLimits(services) {
	const owners = services.flatMap(service => [[service.name, service], ...service.handlers.map(one => [`${service.name}/${one.name}`, one])]);
	const declared = owners.flatMap(([owner, { metadata }]) => [JSON.parse(metadata?.["holdfast.limits"] ?? "[]")].flat().map(one => ({ ...one, name: one.name || owner })));
	return [...new Map(declared.filter(one => one.at_once != null || one.rate).map(one => [one.name, one])).values()];
}

export default function limits({ load }) {
	const button = (label, action, props) => actionButton("operate", label, () => action().then(load), props);

	return {
		title: "Limits",
		every: 2500,
		polls: true, // A limit gets stuck without any change.
		async load() {
			const [usage, services, { troubles }] = await Promise.all([api.limits(), api.services(), api.troubles()]);
			return { ...usage, troubles, declared: declaredLimits(services), owners: services.map(service => service.name) };
		},
		view({ limits: used, rules, declared, owners, missing, troubles }) {
			// A token that is limited to services may set only the limits that are named after those.
			const maySet = pattern => coversNamespace() || owners.includes(pattern.split("/")[0]);
			const edit = (label, pattern) =>
				maySet(pattern) &&
				button(label, () =>
					editRule(
						pattern,
						rules.find(rule => rule.pattern === pattern)
					)
				);
			const ruleRow = rule => {
				const covered = used.filter(one => matches(rule.pattern, one.name));
				const lifts = rule.at_once == null && !rule.rate;
				return [
					rule.pattern,
					[h("b", rule.pattern), rule.disabled && quiet(" disabled"), rule.description && h("p.quiet", rule.description)],
					concurrency(rule, lifts ? "unlimited" : "as in the code"),
					rateText(rule) || quiet(lifts ? "unlimited" : "as in the code"),
					number(sum(covered, "running")),
					covered.length === 1 && covered[0].waiting ? link(toQueue(covered[0].name), {}, number(covered[0].waiting)) : number(sum(covered, "waiting")),
					[edit("Edit…", rule.pattern), " ", button("Reset…", () => resetRule(rule))]
				];
			};
			const usageRow = one => [
				one.name,
				[
					h("b", one.name),
					one.rule && quiet(" by a rule"),
					troubles.filter(({ limit }) => limit === one.name).map(stuck => h("p", "No permit was granted for ", ago(stuck.since_ms), ". ", holdersOf(stuck)))
				],
				concurrency(one, "unlimited"),
				[
					one.rate_used != null && one.rate && quiet(`${number(one.rate_used)} of `),
					rateText(one),
					one.paused_until && h("p", state("paused"), ", resumes ", until(one.paused_until))
				],
				number(one.running),
				one.waiting ? link(toQueue(one.name), {}, number(one.waiting)) : quiet("0"),
				one.next_since && ago(one.next_since),
				edit("Set…", one.name)
			];
			const declaredRow = one => [one.name, h("b", one.name), concurrency(one, "unlimited"), rateText(one), edit("Set…", one.name.replace(/\{[^/]*/g, "*"))];
			return [
				head(
					"Limits",
					h("span.grow"),
					button("Add a rule…", () => editRule(), { class: "primary" })
				),
				incomplete({ missing }),
				!missing &&
					!rules.length &&
					!used.length &&
					!declared.length &&
					empty("There are no limits", "Declare one in code: ", h("code", '@service.handler(limit=20, rate="300/m")')),
				rules.length > 0 && part("Rules", grid(["Pattern", "#Concurrency", "#Rate", "#Running", "#Waiting", "#"], rules.map(ruleRow))),
				used.length > 0 &&
					part(
						"In use",
						grid(["Limit", "#Concurrency", "#Rate", "#Running", "#Waiting", "#Next has waited", "#"], used.slice(0, SHOWN).map(usageRow)),
						used.length > SHOWN && h("p.quiet", `These are the ${SHOWN} with the longest queues.`),
						used.length >= api.LIMITS_MAX && warning(`The numbers of the rules include only ${number(api.LIMITS_MAX)} limits.`)
					),
				declared.length > 0 && part("Declared in code", grid(["Limit", "#Concurrency", "#Rate", "#"], declared.map(declaredRow)))
			];
		}
	};
}

/** Describes the limits in use that a pattern matches. */
async function coverage(pattern) {
	const { limits: used, missing } = await api.limits();
	const covered = used.filter(one => matches(pattern, one.name));
	const usage = `${number(sum(covered, "running"))} running and ${number(sum(covered, "waiting"))} waiting`;
	return [
		h("p", covered.length ? `It applies to ${count(covered.length, "limit")} in use, with ${usage}.` : "No limit with this name is in use at present."),
		incomplete({ missing })
	];
}

function parseRule({ at_once, rate, burst, description }) {
	const whole = (label, text) => {
		if (!/^\d{1,9}$/.test(text)) throw new InputError(`${label} must be a whole number below a billion, got "${text}".`);
		return Number(text);
	};
	[at_once, rate, burst] = [at_once.trim(), rate.trim(), burst.trim()];
	if (!at_once && !rate) throw new InputError("Enter a concurrency, a rate or both.");
	return { at_once: at_once === "unlimited" ? at_once : at_once ? whole("Concurrency", at_once) : null, rate, burst: burst ? whole("Burst", burst) : 0, description };
}

/** Creates a rule, or replaces `rule`. The node refuses the change if another operator has changed the rule meanwhile. */
function editRule(pattern, rule) {
	const patternOf = values => (pattern ?? values.pattern).trim();
	return formDialog({
		title: pattern ? `Set the limit ${pattern}` : "Add a rule",
		explanation: "A rule overrides the code on all nodes, immediately. For an empty field, the code's value applies.",
		fields: [
			!pattern && { name: "pattern", label: "Name or pattern", required: true, placeholder: "greeter/greet, tenant:*" },
			{ name: "at_once", label: "Concurrency", hint: "a number, or unlimited; 0 lets nothing start", value: concurrencyText(rule?.at_once) },
			{ name: "rate", label: "Rate", hint: "10/s, 300/m, or unlimited", value: rule?.rate },
			{ name: "burst", label: "Burst", hint: "the largest burst within the rate", value: String(rule?.burst ?? "") },
			{ name: "description", label: "Reason", hint: "for other operators", value: rule?.description }
		],
		async preview(values) {
			const planned = await api.setRule(patternOf(values), parseRule(values), { dry_run: true });
			return [
				previewList([
					["Concurrency", concurrencyText(planned.at_once) || "as in the code"],
					["Rate", rateText(planned) || "as in the code"]
				]),
				await coverage(planned.pattern),
				rule?.disabled && warning("The rule is disabled, and saving enables it."),
				planned.at_once === 0 && warning("Nothing starts under this limit until the rule is changed or reset.")
			];
		},
		confirm: "Save",
		submit: values => api.setRule(patternOf(values), parseRule(values), { expected_version: rule?.version ?? 0 }),
		result: saved => toast(`Saved the rule ${saved.pattern}.`)
	});
}

function resetRule({ pattern, version }) {
	return formDialog({
		title: `Reset ${pattern}?`,
		explanation: "The rule is removed, so the limit in the code applies again, and waiting invocations may start.",
		preview: () => coverage(pattern),
		confirm: "Reset",
		danger: true,
		command: () => commandLine("limits", "reset", pattern),
		submit: () => api.resetRule(pattern, version),
		result: () => toast(`Removed the rule ${pattern}.`)
	});
}
