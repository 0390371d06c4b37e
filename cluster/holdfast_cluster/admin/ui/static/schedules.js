// The schedules page: each schedule's next due time and the outcome of its last run.
import { h } from "./dom.js";
import * as api from "./api.js";
import { number } from "./format.js";
import { actionButton } from "./forms.js";
import { ago, empty, grid, head, icon, link, quiet, state, toInvocation, until, url } from "./parts.js";
import { controlButtons, editSchedule } from "./schedule-actions.js";

const SHOWN = 500;

export const when = ({ cron, every, time_zone }) => (cron ? [h("code", cron), quiet(` ${time_zone ?? "UTC"}`)] : `every ${every}`);

function lastRun({ last_due, last_invocation_id, last_failure, running_invocation_id, missed_from }) {
	const missed = missed_from && h("p.quiet", "has missed runs");
	if (!last_invocation_id) return [quiet("not yet"), missed];
	const how = running_invocation_id === last_invocation_id ? "running" : last_failure ? "failed" : "completed";
	return [toInvocation(last_invocation_id, state(how)), last_due && quiet(" due ", ago(last_due), " ago"), last_failure && h("p.bad", last_failure), missed];
}

function nextRun({ problem, paused, next }) {
	if (problem) return h("span.bad", icon("warning"), problem);
	return paused ? state("paused") : next.length ? until(next[0]) : quiet("ended");
}

export default function schedules({ draw, load, go }) {
	let wanted = "";
	const create = () => editSchedule().then(created => created && go(`schedules/${url(created.name)}`));
	const row = one => [
		one.name,
		[link(`schedules/${url(one.name)}`, {}, h("b", one.name)), h("p.quiet", one.target)],
		when(one),
		nextRun(one),
		lastRun(one),
		one.failed ? h("span.bad", number(one.failed)) : quiet("0"),
		controlButtons(one, load)
	];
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
						h("input", { type: "search", label: "Filter", placeholder: "Name or handler", value: wanted, oninput: event => ((wanted = event.target.value), draw()) }),
					actionButton("operate", "Create…", create, { class: "primary" })
				),
				all.length
					? grid(["Schedule", "Due", "Next", "Last run", "#Failed", "#"], found.slice(0, SHOWN).map(row))
					: empty("There are no schedules", "Schedule a handler in code: ", h("code", 'service.schedule(handler, "0 7 * * 1-5")')),
				found.length > SHOWN && h("p.quiet", `These are the first ${SHOWN}. Type a part of the name to see others.`)
			];
		}
	};
}
