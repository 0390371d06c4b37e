// One bulk action: its progress, what it selects, and its invocations by result.
import { h } from "./dom.js";
import * as api from "./api.js";
import { stillMatching } from "./bulk.js";
import { duration, moment, number } from "./format.js";
import { actionButton } from "./forms.js";
import { actionName, canCancel, cancelJob, jobProgress, selection } from "./job-parts.js";
import { choice, copy, facts, grid, head, part, quiet, richText, toInvocation, url } from "./parts.js";
import { checkNotes } from "./steering.js";

const SHOWN = 50;

const countsOf = job => ({ failed: job.failed, skipped: job.skipped, done: job.done, pending: job.total - job.done - job.skipped - job.failed });

export default function job({ parts: [id], load }) {
	let wanted; // The result whose invocations are listed; by default the first that has any.

	/** A page of a rare result may be empty, and still have a successor. */
	async function itemsWith(result, expected) {
		const items = [];
		let token = "";
		do {
			const page = await api.rest("GET", `jobs/${url(id)}/items?result=${result}&page_size=${Math.min(SHOWN, expected) - items.length}${token && `&page_token=${url(token)}`}`);
			items.push(...page.items);
			token = page.next_page_token;
		} while (token && items.length < Math.min(SHOWN, expected));
		return items;
	}

	const remark = item =>
		item.new_id
			? ["restarted as ", toInvocation(item.new_id, h("code", item.new_id))]
			: item.appended
				? quiet("asked; its handler has to react")
				: item.check?.reason
					? checkNotes([item.check])
					: richText(item.message);

	function invocations(found, { result, items, error }) {
		const counts = countsOf(found);
		return part(
			"Invocations",
			choice(
				"Result",
				Object.entries(counts).flatMap(([name, n]) => (n ? [[name, name, h("small", number(n))]] : [])),
				name => name === result,
				name => ((wanted = name), load())
			),
			error && h("p.bad", error),
			grid(
				["Invocation", "Remark"],
				items.map(item => [item.id, toInvocation(item.id, h("code", item.id)), remark(item)])
			),
			counts[result] > SHOWN && h("p.quiet", `These are the first ${SHOWN}. To list all: `, copy(`holdfast jobs items ${found.id} --result ${result}`))
		);
	}

	return {
		title: "Bulk action",
		every: 1000,
		async load() {
			const found = await api.rest("GET", `jobs/${url(id)}`),
				counts = countsOf(found);
			const result = counts[wanted] ? wanted : Object.keys(counts).find(name => counts[name]);
			// The items need every partition, and the job should be visible while one has no leader.
			const listed =
				!result || (found.problem && !found.ended_at_ms)
					? null
					: await itemsWith(result, counts[result]).then(
							items => ({ result, items }),
							error => ({ result, items: [], error: error.message })
						);
			return { found, listed, remaining: found.state === "completed" && (await stillMatching(found)) };
		},
		view: ({ found, listed, remaining }) => [
			head(
				`Bulk ${actionName(found).toLowerCase()}`,
				copy(found.id),
				h("span.grow"),
				canCancel(found) && actionButton("operate", "Cancel the bulk action", () => cancelJob(found).then(load))
			),
			jobProgress(found),
			remaining && h("div", remaining),
			facts([
				["Selection", selection(found)],
				found.services.length > 0 && ["Limited to", found.services.join(", ")],
				found.deployment && ["Deployment", found.deployment],
				found.keep_through > 0 && ["Keeps entries through", String(found.keep_through)],
				found.repeat && ["Repeats", "until none is left"],
				found.rate && ["Rate", `at most ${found.rate}`],
				["Started", `${moment(found.created_at_ms)} by ${found.created_by}`],
				found.cancelled_by && ["Cancelled by", found.cancelled_by],
				found.ended_at_ms > 0 && ["Duration", duration(found.ended_at_ms - found.created_at_ms)]
			]),
			listed && invocations(found, listed)
		]
	};
}
