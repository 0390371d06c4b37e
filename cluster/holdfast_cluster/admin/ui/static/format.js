// Formats numbers and times in the same way as the command line.

export function duration(ms) {
	if (ms == null) return "";
	if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
	if (ms < 60_000) return `${(ms / 1000).toFixed(ms < 10_000 ? 1 : 0)} s`;
	const units = [
		["d", 86_400_000],
		["h", 3_600_000],
		["m", 60_000],
		["s", 1000]
	];
	const first = units.findIndex(([, size]) => ms >= size);
	const [[big, size], next] = [units[first], units[first + 1]];
	const rest = next ? Math.floor((ms % size) / next[1]) : 0;
	return `${Math.floor(ms / size)}${big}${rest ? ` ${rest}${next[0]}` : ""}`;
}

/** A time is an ISO string or milliseconds since the epoch. */
export const since = time => Date.now() - new Date(time);
export const took = row => Date.parse(row.completed_at) - Date.parse(row.created_at);

/** Whether times are shown in UTC instead of the browser's time zone. The browser remembers the choice. */
let utc = readChoice();
export const usesUtc = () => utc;
export function toggleUtc() {
	utc = !utc;
	try {
		localStorage.setItem("time", utc ? "utc" : "local");
	} catch {
		// The browser blocks storage, so the choice lasts until the page is loaded again.
	}
}
function readChoice() {
	try {
		return localStorage.getItem("time") === "utc";
	} catch {
		return false; // The browser blocks storage.
	}
}
const timeZone = () => (utc ? "UTC" : undefined);

export const clock = time => new Date(time).toLocaleTimeString(undefined, { hourCycle: "h23", timeZone: timeZone() });
export function moment(time) {
	const year = new Date(time).getFullYear() === new Date().getFullYear() ? undefined : "numeric";
	return `${new Date(time).toLocaleDateString(undefined, { day: "numeric", month: "short", year, timeZone: timeZone() })}, ${clock(time)}${utc ? " UTC" : ""}`;
}

export const number = n => n.toLocaleString("en").replaceAll(",", "\u202f");
export const count = (n, one, many = `${one}s`) => `${number(n)} ${n === 1 ? one : many}`;

export function size(bytes) {
	const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
	const power = Math.max(0, units.findLastIndex((_, n) => bytes >= 1024 ** n));
	return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${units[power]}`;
}

/** Indents JSON without converting its values, because JavaScript's numbers have only 53 bits of precision. */
export function pretty(text) {
	try {
		JSON.parse(text);
	} catch {
		return text;
	}
	let indent = "\n";
	return text.replace(/\s+|"(?:[^"\\]|\\.)*"|[[{]\s*[\]}]|[[\]{},:]/g, word => {
		if (!word.trim()) return "";
		if (word.length > 1) return word[0] === '"' ? word : word[0] + word.at(-1);
		if ("[{".includes(word)) return word + (indent += "  ");
		if ("]}".includes(word)) return (indent = indent.slice(0, -2)) + word;
		return { ",": `,${indent}`, ":": ": " }[word];
	});
}
