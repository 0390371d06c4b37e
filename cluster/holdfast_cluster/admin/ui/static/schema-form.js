// Derives the fields of a dialog from a JSON schema, and JSON from their values. Numbers stay text, so they keep their digits.
import { inexactNumber } from "./api.js";
import { checkedJson, InputError } from "./forms.js";

/** Follows a schema's reference, and unwraps a type that may also be null, which it marks as `optional`. */
export function resolve(schema, root) {
	let found = schema;
	if (found.$ref)
		found = {
			...found.$ref
				.slice(2)
				.split("/")
				.reduce((at, part) => at?.[part], root),
			...found,
			$ref: undefined
		};
	const some = (found.anyOf ?? found.oneOf)?.filter(one => one.type !== "null");
	return some?.length === 1 ? { ...resolve(some[0], root), optional: true } : found;
}

const NUMBERS = { integer: [/^-?(0|[1-9]\d*)$/, "a whole number"], number: [/^-?(0|[1-9]\d*)(\.\d+)?(e[-+]?\d+)?$/i, "a number"] };
const EXAMPLES = { date: "2026-01-31", "date-time": "2026-01-31T09:00:00Z", time: "09:00:00" };

/** Returns { fields, json }: a field for each member of a record, or else one, and a function of their values that throws InputError. */
export function schemaForm(label, text) {
	const root = JSON.parse(text || "{}"),
		top = resolve(root, root),
		isExact = !inexactNumber(text);
	if (!top.properties || top.optional) {
		const only = member({ name: "value", label, schema: top, isRequired: true, isExact });
		return { fields: [only.field], json: only.json };
	}
	const members = Object.entries(top.properties).map(([key, schema], n) =>
		member({ name: `member${n}`, label: key, schema: resolve(schema, root), isRequired: top.required?.includes(key), isExact })
	);
	const pairs = values => members.flatMap(({ field, json }) => (json(values) === undefined ? [] : `${JSON.stringify(field.label)}:${json(values)}`));
	return { fields: members.map(one => one.field), json: values => `{${pairs(values).join(",")}}` };
}

/** Returns the [JSON, text] choices of a schema, if it has any that JavaScript has not rounded. */
function choicesOf(schema, isExact) {
	if (schema.type === "boolean")
		return [
			["true", "Yes"],
			["false", "No"]
		];
	const all = "const" in schema ? [schema.const] : schema.enum;
	return all?.every(one => isExact || typeof one === "string") && all.map(one => [JSON.stringify(one), String(one)]);
}

function member({ name, label, schema: given, isRequired, isExact }) {
	const schema = { ...given }, // A schema may also be true.
		choices = choicesOf(schema, isExact),
		[numeral, kind] = NUMBERS[schema.type] ?? [],
		isText = !choices && schema.type === "string",
		type = choices ? "select" : numeral || isText ? "text" : "lines";
	const needsValue = isRequired && !schema.optional;
	const shape = schema.properties ? `JSON with ${Object.keys(schema.properties).join(", ")}` : `JSON ${schema.type ?? ""}`;
	const hint = [!needsValue && "optional", type === "lines" ? shape : (kind ?? schema.format), schema.description].filter(Boolean).join("; ");
	function json(values) {
		const text = isText ? values[name] : values[name].trim();
		if (!text && !needsValue) return isRequired ? "null" : undefined;
		if (!text && !isText) throw new InputError(`${label} needs a value.`);
		if (numeral && !numeral.test(text)) throw new InputError(`${label} must be ${kind}.`);
		if (isText && schema.pattern && !fitsPattern(schema.pattern, text)) throw new InputError(`${label} must match ${schema.pattern}`);
		return isText ? JSON.stringify(text) : checkedJson(label, text);
	}
	// No choice is preselected, so that Enter approves nothing by accident.
	return { field: { name, label, type, hint, placeholder: EXAMPLES[schema.format], options: choices ? [["", "Choose…"], ...choices] : undefined }, json };
}

function fitsPattern(pattern, text) {
	if (/\\[wdb]/i.test(pattern) && /[^ -~]/.test(text)) return true; // These classes are wider in Python.
	try {
		return new RegExp(pattern, "u").test(text);
	} catch {
		return true; // JavaScript does not know this syntax, so the handler decides.
	}
}
