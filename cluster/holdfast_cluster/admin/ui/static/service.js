// The page of one service: its handlers, their effective settings, and a call form generated from the JSON schema.
import { h } from "./dom.js";
import * as api from "./api.js";
import { troubleNotice } from "./deployment-actions.js";
import { duration, pretty } from "./format.js";
import { InputError, namedValues } from "./forms.js";
import { copy, head, icon, link, may, quiet, toast, toInvocation, toObject } from "./parts.js";
import { resolve } from "./schema-form.js";
import { pauseButton, resumeButton } from "./service-pause.js";
import { settingsSection } from "./service-settings.js";
import { loadReleaseTroubles } from "./release-health.js";
import { crashesOf, serviceStatus, TYPES } from "./services.js";
import { download } from "./values.js";

/** Parses the headers of a call. Throws InputError for one that the browser would drop, or that the node would replace. */
function headersOf({ headers, idempotencyKey }) {
	const named = { ...namedValues("Headers", headers), ...(idempotencyKey && { "idempotency-key": idempotencyKey }) };
	const pairs = Object.entries(named).map(([name, value]) => [name.toLowerCase(), value]);
	for (const [name, value] of pairs) {
		const isPlain = /^[\w-]+$/.test(name) && /^[ -~]*$/.test(value);
		if (!isPlain) throw new InputError(`The header ${name} must consist of ASCII characters.`);
		if (name === "authorization" || !new Request(".", { headers: [[name, value]] }).headers.has(name)) throw new InputError(`A browser can't set the header ${name}.`);
	}
	return Object.fromEntries(pairs);
}

/** Returns whether a schema takes text or a list, as a chat's message does. Its field takes text, and "As JSON" takes the list. */
const isTextOrList = ({ anyOf }) => anyOf?.length === 2 && anyOf[0].type === "string" && anyOf[1].type === "array";

export default function service({ parts: [name, wanted], draw, load }) {
	const options = { idempotencyKey: "", headers: "", delay: "" };
	let key = "",
		raw = false,
		text = "",
		value,
		result,
		busy = false,
		made = false,
		ingress = "";

	return {
		title: name,
		every: 5000,
		async load() {
			const requests = [api.service(name), api.settings(name), api.deployments(), api.unfinishedCounts(), api.version(), api.stoppedNames(), loadReleaseTroubles()];
			const [one, settings, deployments, unfinished, node, stopped, { crashes, failures }] = await Promise.all(requests);
			ingress = node.ingress_endpoint;
			return { ...one, isPaused: stopped.includes(name), crashes: crashesOf(name, deployments, crashes), failures, settings, unfinished, deployment: deployments.find(dp => dp.id === one.deployment_id) };
		},
		view({ ty, documentation, handlers, deployment, revision, settings, unfinished, isPaused, crashes, failures }) {
			const handler = handlers.find(one => one.name === wanted) ?? handlers[0],
				schema = handler.input_json_schema;
			if (!made) [made, value] = [true, schema ? blank(schema, schema) : undefined];
			const saveOpenApi = () =>
				api.openApi(name).then(
					document => download(`${name}.json`, document),
					error => toast(error.message)
				);
			return [
				head(
					name,
					quiet(TYPES[ty]),
					h("span.grow"),
					serviceStatus(name, deployment, unfinished, isPaused, crashes, failures),
					quiet(`revision ${revision} on ${deployment?.address}`),
					(isPaused ? resumeButton : pauseButton)(name, load),
					h("button", { onclick: saveOpenApi }, "OpenAPI")
				),
				crashes.map(one => troubleNotice(one, load)),
				documentation && h("p.lead", documentation),
				h(
					"div.split",
					h(
						"nav",
						{ label: "Handlers", class: "side-list" },
						handlers.map(one =>
							link(
								`services/${name}/${one.name}`,
								{ "aria-current": one === handler ? "page" : null },
								h("b", one.name),
								quiet(one.documentation || (one.ty === "Shared" ? "read-only" : ""))
							)
						)
					),
					h(
						"div",
						h("h2", may("call", name) ? `Try ${handler.name}` : handler.name),
						may("call", name) && form(ty !== "Service", handler, schema),
						result &&
							h(
								"section",
								{ class: result.bad ? "answer bad" : "answer", role: "status" },
								h("h2", result.bad ? "Failure" : result.sent ? "Sent" : "Result", quiet(` after ${duration(result.took)}`)),
								h("pre", result.text),
								result.id && h("p", toInvocation(result.id, "View invocation"))
							),
						settingsSection(name, handler.name, settings, load)
					)
				)
			];
		}
	};

	function form(keyed, handler, schema) {
		const path = [name, keyed && (encodeURIComponent(key) || "KEY"), handler.name].filter(Boolean).join("/");
		const body = schema ? (raw ? text : JSON.stringify(value)) : null;
		const send = async event => {
			event.preventDefault();
			if (busy) return;
			const sent = event.submitter?.value === "send";
			if (raw) {
				try {
					value = JSON.parse(text);
				} catch (error) {
					result = { bad: true, text: `Invalid JSON: ${error.message}`, took: 0 };
					return draw();
				}
			}
			const startedAt = performance.now();
			busy = true;
			draw();
			try {
				const delay = options.delay.trim();
				if (delay && !sent) throw new InputError("A delay applies only to Send, which does not wait for the result.");
				const route = sent ? `${path}/send${delay && `?delay=${encodeURIComponent(delay)}`}` : path;
				const answer = await api.call(route, schema ? (raw ? text : JSON.stringify(value ?? null)) : undefined, headersOf(options));
				result = { sent, id: answer.id ?? answer.document?.invocationId, text: pretty(answer.text) || "(empty)", took: performance.now() - startedAt };
			} catch (error) {
				result = { bad: true, id: error.id, text: error.message, took: performance.now() - startedAt };
			}
			busy = false;
			draw();
		};
		return h(
			"form.try",
			{ onsubmit: send },
			keyed && h("label.field", h("span", "key", h("small", " required")), h("input", { required: true, value: key, oninput: event => ((key = event.target.value), draw()) })),
			schema &&
				(raw
					? h("label.field", h("span", "JSON"), h("textarea", { rows: 8, spellcheck: "false", value: text, oninput: event => ((text = event.target.value), draw()) }))
					: field("", schema, schema, value, to => ((value = to), draw()), true)),
			!schema && h("p.quiet", "This handler takes no input."),
			h(
				"details.journal",
				{ key: "options" },
				h("summary.quiet", "Options"),
				h(
					"div.fields",
					option("idempotencyKey", "Idempotency key", "input"),
					option("delay", "Delay", "input", "for Send, such as 2h 30m"),
					option("headers", "Headers", "textarea", "NAME=VALUE, one per line")
				)
			),
			h(
				"footer",
				h("button.primary", { type: "submit", "aria-disabled": String(busy) }, busy ? "Calling…" : "Call"),
				h("button", { type: "submit", value: "send", "aria-disabled": String(busy), title: "Start it without waiting for the result" }, "Send"),
				schema &&
					h(
						"button",
						{
							class: "plainly",
							onclick: () => {
								if (raw && api.quoteBigIntegers(text) !== text) return toast("The form would round the large numbers in this input");
								if (raw)
									try {
										value = JSON.parse(text);
									} catch {
										/* The form retains its last valid value. */
									}
								raw = !raw;
								text = JSON.stringify(value, null, 2);
								draw();
							}
						},
						raw ? "As a form" : "As JSON"
					),
				h("span.grow"),
				keyed && key && link(toObject(name, key), { class: "quiet" }, "State of this key"),
				copy(
					`curl ${ingress}${path}${api.NAMESPACE ? ` -H 'holdfast-namespace: ${api.NAMESPACE}'` : ""}${body === null ? "" : ` --json '${body.replaceAll("'", "'\\''")}'`}`,
					"Copy as curl"
				)
			)
		);
	}

	function option(which, label, tag, hint) {
		const control = h(tag, { spellcheck: "false", value: options[which], oninput: event => ((options[which] = event.target.value), draw()) });
		return h("label.field", h("span", label, hint && h("small", ` ${hint}`)), control);
	}

	function blank(of, root) {
		const schema = resolve(of, root);
		if (schema.default !== undefined) return schema.default;
		if (schema.enum) return schema.enum[0];
		if (isTextOrList(schema)) return "";
		if (schema.type === "object" || schema.properties)
			return Object.fromEntries(
				Object.entries(schema.properties ?? {})
					.filter(([one]) => schema.required?.includes(one) || resolve(schema.properties[one], root).default !== undefined)
					.map(([one, its]) => [one, blank(its, root)])
			);
		if (schema.type === "array" && schema.items) return [blank(schema.items, root)];
		return { array: [], boolean: false, integer: 0, number: 0, string: "" }[schema.type] ?? null;
	}

	function field(label, of, root, now, set, required) {
		const schema = resolve(of, root);
		// An empty optional field is not sent, so the handler's default applies.
		const nothing = required ? null : undefined;
		const named = control =>
			h("label.field", h("span", label || "input", required && h("small", " required"), schema.description && h("small", ` ${schema.description}`)), control);
		if (schema.enum)
			return named(
				h(
					"select",
					{ value: JSON.stringify(now), onchange: event => set(JSON.parse(event.target.value)) },
					schema.enum.map(one => h("option", { value: JSON.stringify(one) }, String(one)))
				)
			);
		if (schema.type === "boolean") return h("label.check", h("input", { type: "checkbox", checked: !!now, onchange: event => set(event.target.checked) }), label || "input");
		if (schema.type === "integer" || schema.type === "number")
			return named(
				h("input", {
					type: "number",
					step: schema.type === "integer" ? "1" : "any",
					required,
					value: now ?? "",
					oninput: ({ target }) => {
						target.setCustomValidity(api.quoteBigIntegers(target.value) === target.value ? "" : "The form would round this number; enter it as JSON");
						set(target.value === "" ? nothing : Number(target.value));
					}
				})
			);
		if (schema.type === "string" || (isTextOrList(schema) && !Array.isArray(now)))
			return named(
				h("input", {
					type: schema.format === "date" ? "date" : "text",
					required: required && schema.minLength > 0,
					value: now ?? "",
					oninput: event => set(event.target.value || (required ? "" : undefined))
				})
			);
		if (schema.type === "array" && schema.items) {
			const all = Array.isArray(now) ? now : [];
			return h(
				"fieldset",
				h("legend", label || "items", h("small", ` ${all.length}`)),
				all.map((item, n) =>
					h(
						"div.item",
						field("", schema.items, root, item, to => set(all.with(n, to)), true),
						h("button", { class: "plainly", label: `Remove ${n + 1}`, onclick: () => set(all.toSpliced(n, 1)) }, icon("failed"))
					)
				),
				h("button", { onclick: () => set([...all, blank(schema.items, root)]) }, "Add item")
			);
		}
		if (schema.properties) {
			// Required fields come first, in their declared order.
			const place = ([one]) => (schema.required ?? []).indexOf(one) >>> 0;
			const fields = Object.entries(schema.properties)
				.sort((a, b) => place(a) - place(b))
				.map(([one, its]) => field(one, its, root, now?.[one], to => set({ ...now, [one]: to }), schema.required?.includes(one)));
			return label ? h("fieldset", h("legend", label), fields) : h("div.fields", fields);
		}
		return named(
			h("textarea", {
				rows: 3,
				spellcheck: "false",
				value: JSON.stringify(now),
				onchange: event => {
					try {
						set(JSON.parse(event.target.value));
						event.target.setCustomValidity("");
					} catch (error) {
						event.target.setCustomValidity(error.message);
						event.target.reportValidity();
					}
				}
			})
		);
	}
}
