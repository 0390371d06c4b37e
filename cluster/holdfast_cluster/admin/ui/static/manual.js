// The manual, which the node serves as a tree of elements.
import { h } from "./dom.js";
import * as api from "./api.js";
import { link } from "./parts.js";

const CONTENTS = "contents";

const textOf = element => (typeof element === "string" ? element : element.slice(2).map(textOf).join(""));
/** Returns the anchor of a heading, as the manual's links spell it. */
const anchorOf = heading =>
	textOf(heading)
		.toLowerCase()
		.replace(/[^\w\s-]/g, "")
		.trim()
		.replace(/[\s-]+/g, "-");

export default function manual({ parts: [name = CONTENTS] }) {
	let hasScrolled = false;

	function render(element) {
		if (typeof element === "string") return element;
		const [tag, { href }, ...children] = element,
			content = children.map(render);
		if (tag === "a") return renderLink(href, content);
		if (tag === "table") return h("div.scroll", h("table.plain", content));
		return h(tag, /^h\d$/.test(tag) ? { id: `manual-${anchorOf(element)}` } : {}, content);
	}

	/** A link to a source file becomes text, because the node has only the manual's pages. */
	function renderLink(href, content) {
		if (href.startsWith("https://")) return h("a", { href, target: "_blank", rel: "noreferrer" }, content);
		const [isPage, page = name, anchor = ""] = /^(?:([\w-]+)\.md)?(#.*)?$/.exec(href) ?? [];
		return isPage ? link(`manual/${page}${anchor}`, {}, content) : content;
	}

	return {
		title: "Manual",
		async load() {
			const elements = await api.manualPage(name);
			this.title = textOf(elements[0]);
			return elements;
		},
		view: elements => [name !== CONTENTS && h("p", link("manual", {}, "All pages of the manual")), h("article", { class: name === CONTENTS && "contents" }, elements.map(render))],
		drawn() {
			const heading = !hasScrolled && document.getElementById(`manual-${location.hash.slice(1)}`);
			if (!heading) return;
			heading.scrollIntoView();
			hasScrolled = true;
		}
	};
}
