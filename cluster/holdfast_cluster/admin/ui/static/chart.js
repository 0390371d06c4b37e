// A small SVG time-series chart with one scale, a label for its maximum, and a readout of the values under the pointer.
import { h } from "./dom.js";
import { clock } from "./format.js";

const W = 300,
	H = 72;

export function chart({ name, points, series, show, log, tone = "" }) {
	const scale = value => (log ? Math.log10(1 + value) : value);
	const top = Math.max(...series.flatMap(line => line.values.map(value => value ?? 0)));
	const high = scale(top) || 1;
	const x = n => (n * W) / (points.length - 1);
	const y = value => H - 1 - (scale(value) / high) * (H - 4);
	const path = values => {
		let text = "",
			pen = "M";
		values.forEach((value, n) => {
			if (value == null) return void (pen = "M");
			text += `${pen}${x(n).toFixed(1)} ${y(value).toFixed(1)}${pen === "M" ? "h1" : ""}`;
			pen = "L";
		});
		return text;
	};
	const shapes = series.flatMap(({ values, area, dashed, bars }) =>
		bars
			? [h("path.bars", { d: values.map((value, n) => (value ? `M${(2 + (x(n) * (W - 4)) / W).toFixed(1)} ${H}V${y(value).toFixed(1)}` : "")).join("") })]
			: [area && h("path.area", { d: `M0 ${H}${path(values).replace(/^M/, "L")}L${W} ${H}Z` }), h("path", { class: dashed ? "line dashed" : "line", d: path(values) })]
	);
	const now = series.map(line => line.values.at(-1)).filter(value => value != null);
	const legend = h("div.axis", h("span", clock(points[0].at)), h("output"), h("span", "now"));
	const mark = h("path.mark");
	const plot = h(
		"svg",
		{
			viewBox: `0 0 ${W} ${H}`,
			preserveAspectRatio: "none",
			role: "img",
			label: `${name}: now ${now.map(show).join(", ") || "none"}, at most ${show(top)}`
		},
		shapes,
		mark
	);
	const box = h("div", { class: `chart ${tone}` }, h("small.top", top ? show(top) : ""), plot, legend);
	box.onpointermove = event => {
		const live = event.currentTarget,
			area = live.querySelector("svg").getBoundingClientRect();
		const n = Math.max(0, Math.min(points.length - 1, Math.round(((event.clientX - area.left) / area.width) * (points.length - 1))));
		const values = series.filter(line => line.values[n] != null).map(line => `${line.name ? `${line.name} ` : ""}${show(line.values[n])}`);
		live.querySelector(".mark").setAttribute("d", `M${x(n)} 0V${H}`);
		live.querySelector("output").textContent = `${clock(points[n].at)}  ${values.join(", ") || "no data"}`;
		live.classList.add("reading");
	};
	box.onpointerleave = event => event.currentTarget.classList.remove("reading");
	return box;
}
