// The dialog through which an operator changes something: fields, a preview, the request, and its result.
//
//     fields ──▶ preview ──▶ submit ──▶ result
//        ▲──────────┴──────────┘  An error is shown in the dialog, which retains the input. An edit discards the preview.
import { copyOf, h, patch } from "./dom.js";
import { ApiError } from "./api.js";
import { icon, inlineCommand, may, richText, toast } from "./parts.js";

/** An error in what the user has entered. Throw it from `preview` or `submit` before any request is sent. */
export class InputError extends Error {}

/** Returns whether an event is the second click of a double click, or the repetition of a held Enter key. */
const isRepetition = event => event.detail > 1 || (event.repeat && event.key === "Enter");
const ignoreRepetition = event => isRepetition(event) && !event.target.closest("textarea") && event.preventDefault();

const pendingButtons = new WeakSet();

/**
 * Renders a button, or nothing if the token lacks `permission`. A label that opens a dialog ends in "…".
 * Any other button acts at once, so it refuses clicks until the promise that `act` returns has settled.
 */
export function actionButton(permission, label, act, props = {}) {
	async function onclick(event) {
		const button = event.currentTarget;
		if (isRepetition(event)) return;
		if (label.endsWith("…")) return act(event);
		if (pendingButtons.has(button)) return toast(`${label}: the previous request is still in progress`);
		pendingButtons.add(button);
		button.setAttribute("aria-disabled", "true");
		try {
			await act(event);
		} finally {
			pendingButtons.delete(button);
			button.removeAttribute("aria-disabled");
		}
	}
	return may(permission) && h("button", { key: label, onclick, onkeydown: ignoreRepetition, ...props }, label);
}

/** Renders the [name, value] rows of a preview or result, skipping falsy rows. */
export const previewList = rows =>
	h(
		"ul.preview",
		rows.map(row => row && h("li", h("span", row[0]), h("b", row.slice(1))))
	);

export const warning = (...text) => h("p.note", icon("warning"), h("span", text));

/** Quotes a word for a POSIX shell, if that is necessary. */
const shellWord = word => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** Joins the arguments of a command, skipping falsy ones. An argument may be a list, such as `force && ["--force"]`. */
export const commandLine = (...words) => ["holdfast", ...words.flat().filter(Boolean).map(String).map(shellWord)].join(" ");

/** Returns `text` if it is JSON, unparsed so that large numbers keep their digits. Throws InputError. */
export function checkedJson(label, text) {
	try {
		JSON.parse(text);
	} catch (error) {
		throw new InputError(`${label} is not valid JSON (a string needs quotes): ${error.message}`);
	}
	return text;
}

/** Parses lines of NAME=VALUE into an object. Throws InputError. */
export function namedValues(label, text) {
	const found = new Map();
	for (const [index, line] of text.split("\n").entries()) {
		if (!line.trim()) continue;
		const [, name, value] = /^\s*([^=\s][^=]*?)\s*=(.*)$/.exec(line) ?? [];
		if (!name) throw new InputError(`${label}: line ${index + 1} is not NAME=VALUE`);
		if (found.has(name)) throw new InputError(`${label}: ${name} is given twice`);
		found.set(name, value.trim());
	}
	return Object.fromEntries(found);
}

/** Describes why a changing request failed. Without a definite refusal, the change may have been made. */
export function failureText(error) {
	const isUncertain = error instanceof ApiError && (error.status === 0 || (error.status >= 500 && error.status !== 501));
	return isUncertain ? `The outcome is unknown, so check before you try again: ${error.message}` : error.message;
}

const CHOICES = ["select", "checkbox"];

function control({ name, label, type = "text", options, hint, required, placeholder, half }, value, set) {
	if (type === "checkbox") {
		const box = h("input", { type, name, checked: !!value, onchange: event => set(event.target.checked) });
		return h("label.check", { key: name }, box, h("span", label, hint && h("small", ` ${hint}`)));
	}
	const typed = { name, value, required, placeholder, spellcheck: "false", autocomplete: "off", oninput: event => set(event.target.value) };
	const input =
		type === "select"
			? h(
					"select",
					{ name, value, onchange: event => set(event.target.value) },
					options.map(([option, text]) => h("option", { value: option }, text))
				)
			: type === "lines"
				? h("textarea.code", { ...typed, rows: 3 })
				: h("input", { ...typed, type: "text" });
	return h(half ? "label.field.half" : "label.field", { key: name }, h("span", label, hint && h("small", ` ${hint}`)), input);
}

/**
 * Shows a modal form. Resolves to what `submit` returned (true if nothing), or to null if nothing was submitted.
 *
 * title, explanation   What the action does.
 * fields               A list, or a function from the values to a list, of { name, label, type, value, hint, required,
 *                      placeholder, half, options }. The type is text, lines, checkbox, or select with [value, text]
 *                      options. Falsy entries are skipped. Two fields with `half` share a line. Values are strings, and
 *                      booleans for checkboxes.
 * preview(values)      Optional and async. Renders what would happen, or throws to forbid the action. It runs by itself
 *                      if no field takes text, and otherwise from a button. Only previewed values can be submitted.
 * confirm, danger      The label of the submit button, or a function from the values to it, and whether it is red.
 * submit(values)       Async. Sends the request.
 * result(answer)       Optional. Renders what happened, and the dialog stays open unless it returns nothing. Its second
 *                      argument, `update(content)`, replaces the content and returns false once the dialog is closed.
 * command(values)      Optional. Returns the equivalent `commandLine`.
 */
export function formDialog({ title, explanation, fields = [], preview, confirm, danger, submit, result, command }) {
	const values = {};
	let previewed = null, // The content of the preview, while it matches the values.
		outcome = null, // The content of the result.
		answer = null,
		error = "",
		busy = false,
		isSubmitting = false,
		edits = 0;

	function currentFields() {
		const all = (typeof fields === "function" ? fields(values) : fields).filter(Boolean);
		for (const field of all) values[field.name] ??= field.value ?? (field.type === "checkbox" ? false : (field.options?.[0][0] ?? ""));
		return all;
	}
	const previewsByItself = () => preview && currentFields().every(field => CHOICES.includes(field.type));
	const needsPreview = () => preview && !previewed;

	function edit(name, value) {
		values[name] = value;
		[previewed, error, busy] = [null, "", false];
		edits++;
		previewsByItself() ? runPreview() : redraw();
	}

	async function runPreview() {
		const startedAt = edits;
		[busy, error] = [true, ""];
		redraw();
		try {
			const content = await preview({ ...values });
			if (startedAt === edits) previewed = [content];
		} catch (failure) {
			if (startedAt === edits) error = failure.message;
		}
		if (startedAt !== edits) return;
		busy = false;
		showEnd();
	}

	async function runSubmit() {
		[isSubmitting, error] = [true, ""];
		redraw();
		try {
			answer = (await submit({ ...values })) ?? true;
		} catch (failure) {
			error = failureText(failure);
		}
		isSubmitting = false;
		if (error) return showEnd();
		const content = result?.(answer, later => ((outcome = [later]), redraw(), box.open));
		if (!content) return box.close();
		outcome = [content];
		redraw();
		box.querySelector("footer button").focus();
	}

	/** Redraws, and scrolls a long dialog to its preview or error. */
	function showEnd() {
		redraw();
		box.scrollTop = box.scrollHeight;
	}

	function onsubmit(event) {
		event.preventDefault();
		if (busy || isSubmitting || outcome) return;
		needsPreview() ? runPreview() : runSubmit();
	}

	function form() {
		const controls = currentFields().map(field => control(field, values[field.name], value => edit(field.name, value)));
		const label = typeof confirm === "function" ? confirm(values) : confirm;
		const asksForPreview = needsPreview() && (!previewsByItself() || error);
		return [
			explanation && h("p", { key: "explanation" }, explanation),
			controls.length > 0 && h("fieldset.controls", { key: "controls" }, controls),
			h("div", { key: "preview", role: "status", label: "Preview" }, previewed, busy && h("p.quiet", "Checking…")),
			error && h("p.note.bad", { key: "error", role: "alert" }, icon("warning"), h("span", richText(error, false))),
			command && !needsPreview() && h("p.quiet", { key: "command" }, "Equivalent command: ", inlineCommand(command(values))),
			h(
				"footer",
				{ key: "footer" },
				h("button", { disabled: isSubmitting, onclick: () => box.close() }, "Not now"),
				// The button is never disabled, because it would lose the keyboard's focus.
				h(
					"button",
					{ type: "submit", onclick: ignoreRepetition, class: asksForPreview ? null : danger ? "danger" : "primary", "aria-disabled": String(busy || isSubmitting) },
					asksForPreview ? "Preview" : label
				)
			)
		];
	}

	const finished = () => [
		h("div", { key: "result", role: "status", label: "Result" }, outcome),
		h("footer", { key: "close" }, h("button.primary", { onclick: () => box.close() }, "Close"))
	];
	const body = () => h("form", { onsubmit, onkeydown: ignoreRepetition }, h("h2", outcome ? title.replace(/\?$/, "") : title), outcome ? finished() : form());
	// The explanation, the preview and the result are the same nodes in each drawing.
	const draw = () => h("dialog.dialog", { label: title }, copyOf(body()));
	const redraw = () => patch(box, draw());
	const box = draw();

	return new Promise(resolve => {
		box.onclose = () => {
			if (isSubmitting) return box.showModal(); // The answer must be seen, even after Escape.
			box.remove();
			resolve(answer);
		};
		box.addEventListener("click", event => event.target.closest("a") && box.close());
		document.body.append(box);
		box.showModal();
		if (previewsByItself()) runPreview();
	});
}
