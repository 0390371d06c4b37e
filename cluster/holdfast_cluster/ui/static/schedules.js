// The schedules page: each schedule's next due time and the outcome of its last run.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { ago, empty, grid, head, icon, link, needs, quiet, toast, state, toInvocation, until, url } from "./parts.js";

const when = ({ cron, every, time_zone }) => (cron ? [h("code", cron), quiet(` ${time_zone}`)] : `every ${every}`);

function last({ last_due, last_invocation_id, last_failure, running_invocation_id }) {
	if (!last_due) return quiet("not yet");
	const how = running_invocation_id === last_invocation_id ? "running" : last_failure ? "failed" : "completed";
	return [toInvocation(last_invocation_id, state(how)), quiet(" due ", ago(last_due), " ago"), last_failure && h("p.bad", last_failure)];
}

const SHOWN = 500;

export default function schedules({ draw, load }) {
	let wanted = "";
	const act = (verb, name, done) =>
		api
			.schedule(verb, name)
			.then(
				() => toast(done),
				error => toast(error.message)
			)
			.finally(load);
	const button = (word, verb, one, done) => h("button", { key: verb, ...needs("operate"), onclick: () => act(verb, one.name, `${one.name} ${done}`) }, word);
	return {
		title: "Schedules",
		every: 3000,
		load: api.schedules,
		view({ schedules: all, complete }) {
			const found = all.filter(one => `${one.name} ${one.target}`.includes(wanted));
			return [
				head(
					"Schedules",
					quiet(number(found.length), complete ? "" : " and more"),
					h("span.grow"),
					all.length > 9 &&
						h("input", { type: "search", label: "Filter", placeholder: "Name or handler", value: wanted, oninput: event => ((wanted = event.target.value), draw()) })
				),
				all.length
					? grid(
							["Schedule", "Due", "Next", "Last run", "#"],
							found
								.slice(0, SHOWN)
								.map(one => [
									one.name,
									[h("b", one.name), h("p.quiet", link(`services/${url(one.service)}/${url(one.handler)}`, {}, one.target))],
									when(one),
									one.problem ? h("span.bad", icon("warning"), one.problem) : one.paused ? state("paused") : one.next.length ? until(one.next[0]) : quiet("ended"),
									last(one),
									[button("Run now", "run", one, "was triggered"), " ", one.paused ? button("Resume", "resume", one, "is resumed") : button("Pause", "pause", one, "is paused")]
								])
						)
					: empty("There are no schedules", "Schedule a handler in code: ", h("code", 'service.schedule(handler, "0 7 * * 1-5")'))
			];
		}
	};
}
