// The tree of an invocation's calls. The node counts, orders and pages each level, so the page holds few rows however
// many calls there are. The way to the first failure is open from the start.
import { h } from "./dom.js";
import * as api from "./api.js";
import { duration, number } from "./format.js";
import { warning } from "./forms.js";
import { ago, choice, icon, part, quiet, state, toReference } from "./parts.js";

const PAGE = 10;
const OPENED_DEPTH_MAX = 8;

/** Renders a state as the admin API spells it. */
export const callState = (name, word = name.replace("_", " ")) => (name === "unknown" ? quiet(word) : state(name.replace("_", "-"), word));

const hidesFailure = call => call.has_calls && (call.state === "failed" || (call.fault && call.fault.id !== call.callee.id));

/** One invocation's calls. `branches` has the levels of its callees by id, or null for one that the user has closed. */
const levelOf = (id, depth) => ({ id, depth, filter: null, offset: 0, page: null, error: null, requests: 0, branches: new Map() });

async function loadLevel(level) {
	const request = ++level.requests;
	const answer = await api.calls(level.id, { state: level.filter, offset: level.offset, page_size: PAGE }).then(
		page => ({ page, error: null }),
		error => ({ error })
	);
	if (request !== level.requests) return;
	Object.assign(level, answer);
	if (level.error) return;
	const { calls } = level.page;
	if (!calls.length && (level.offset || level.filter)) return loadLevel(Object.assign(level, level.offset ? { offset: 0 } : { filter: null })); // They have changed their state.
	const first = level.depth < OPENED_DEPTH_MAX && calls.find(hidesFailure)?.callee.id;
	if (first && !level.branches.has(first)) level.branches.set(first, levelOf(first, level.depth + 1));
	await Promise.all(calls.flatMap(call => level.branches.get(call.callee.id) ?? []).map(loadLevel));
}

export function callTree(id, draw) {
	const root = levelOf(id, 0);
	const change = (level, changes) => loadLevel(Object.assign(level, changes)).then(draw);

	return {
		load: () => loadLevel(root),
		clear: () => Object.assign(root, { page: null, error: null }),
		view: () => (root.error || root.page?.total > 0) && h("div.calls", { key: "calls" }, part("Calls", levelView(root)))
	};

	function levelView(level) {
		const { page, error } = level;
		if (error) return warning(`The calls can't be listed: ${error.message}`);
		if (!page) return quiet("Loading…");
		return [
			(page.total > 1 || level.filter) && counts(level),
			page.incomplete && warning("Some states are missing: there are too many calls, or a partition did not answer."),
			h(
				"ul",
				{ key: "rows" },
				page.calls.map(call => row(level, call))
			),
			page.total > PAGE && pager(level)
		];
	}

	function counts(level) {
		const byState = [...Map.groupBy(level.page.groups, group => group.state)];
		const label = (name, groups) => `${number(groups.reduce((sum, group) => sum + group.count, 0))} ${name.replace("_", " ")}`;
		return choice(
			"Calls by state",
			byState.map(([name, groups]) => [name, callState(name, label(name, groups))]),
			name => name === level.filter,
			name => change(level, { filter: name === level.filter ? null : name, offset: 0 })
		);
	}

	function row(level, call) {
		const { callee, fault } = call,
			branch = level.branches.get(callee.id);
		const toggle = () => {
			level.branches.set(callee.id, branch ? null : levelOf(callee.id, level.depth + 1));
			draw();
			if (!branch) change(level.branches.get(callee.id), {});
		};
		const label = `Calls of ${callee.service}/${callee.handler}`;
		return h(
			"li",
			h(
				"div.callee",
				call.has_calls || branch ? h("button.fold", { label, "aria-expanded": String(!!branch), onclick: toggle }, icon("fold")) : h("span.fold"),
				h(
					"p",
					toReference(callee),
					callState(call.state),
					call.completed_at_ms ? quiet(duration(Math.max(0, call.completed_at_ms - call.called_at_ms))) : quiet("called ", ago(call.called_at_ms), " ago"),
					fault && fault.id !== callee.id && h("span", quiet("held up by "), toReference(fault)),
					call.failure && h("code.bad", call.failure)
				)
			),
			branch && h("div.branch", levelView(branch))
		);
	}

	function pager(level) {
		const { offset, page } = level;
		const turn = (label, to) => h("button", { disabled: to < 0 || to >= page.total, onclick: () => change(level, { offset: to }) }, label);
		return h(
			"p.pager",
			turn("Previous", offset - PAGE),
			turn("Next", offset + PAGE),
			quiet(`${number(offset + 1)} to ${number(offset + page.calls.length)} of ${number(page.total)}`)
		);
	}
}
