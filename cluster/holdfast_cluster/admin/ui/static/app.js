// The shell around all pages: navigation, routing, refreshing, and error handling.
import { h, patch } from "./dom.js";
import * as api from "./api.js";
import { lacksLeaders, loadProblems, problems } from "./attention.js";
import { registerDeployment } from "./deployment-actions.js";
import { clock, count, toggleUtc, usesUtc } from "./format.js";
import { actionButton } from "./forms.js";
import { advice, coversCluster, coversNamespace, empty, icon, link, otherNamespaceOf, permits, richText } from "./parts.js";
import { openSearch } from "./search.js";
import { attend, finishSignOn, signInByLink, signInForm } from "./session.js";

const PAGES = [
	["", "Home", "home"],
	["invocations", "Invocations", "invocations"],
	["jobs", "Bulk actions", "jobs"],
	["services", "Services", "services"],
	["deployments", "Deployments", "deployments"],
	["objects", "Objects", "objects"],
	["events", "Events", "events"],
	["limits", "Limits", "limits"],
	["schedules", "Schedules", "scheduled"],
	["sources", "Sources", "sources"],
	["cluster", "Cluster", "cluster"],
	["backup", "Backup", "backup"],
	["audit", "Audit log", "audit"],
	["sql", "SQL", "sql"]
];

const OFFERED_IF = { sources: coversNamespace, cluster: coversCluster, backup: coversCluster };
const offeredPages = () => PAGES.filter(([path]) => OFFERED_IF[path]?.() ?? true);
const MANUAL = ["manual", "Manual", "manual"];
// The page of the manual that explains each page.
const TOPICS = {
	invocations: "invocations",
	jobs: "invocations",
	services: "basics",
	deployments: "deploying",
	objects: "objects",
	events: "events",
	limits: "limits",
	schedules: "schedules",
	sources: "kafka",
	cluster: "cluster",
	backup: "backup",
	audit: "audit",
	sql: "sql"
};
// The modules that show one item of a list, as in invocations/ID.
const DETAIL_MODULES = { invocations: "invocation", jobs: "job", services: "service", schedules: "schedule" };

const NO_LEADER = "Some partitions have no leader";
const IDLE_REFRESH_MS = 20_000; // A page is reloaded after this long even if the node reports no change.

let page; // The current page.
let health = { text: "", tone: "" };
let attention = []; // The levels of the problems other than holds, the worst first.
let mustSignIn = false;

const here = () => api.pageOf(location.pathname).split("/").filter(Boolean).map(decodeURIComponent);

/** Returns a menu that opens the same section in another namespace, or false if there is no other. */
function namespaceSwitch(section) {
	const offered = permits.namespaces ?? [];
	const current = api.NAMESPACE ?? offered[0];
	const names = [...new Set([...offered, current])];
	const options = names.map(name => h("option", { value: name, selected: name === current }, name));
	const onchange = event => {
		const chosen = event.target.value;
		event.target.value = current; // The Back button may restore this page as it is.
		location.assign(api.rootOf(chosen) + encodeURIComponent(section));
	};
	return names.length > 1 && h("select.namespace", { key: "namespace", label: "Namespace", title: "Namespace", onchange }, options);
}

function frame() {
	const [first = ""] = here();
	return h(
		"nav",
		{ id: "nav", label: "Pages" },
		link("", { class: "brand", label: "Holdfast" }, h("img", { src: `${api.ROOT}logo.svg`, alt: "" }), h("span", "Holdfast")),
		namespaceSwitch(first),
		h("button.jump", { onclick: () => jump(), label: "Go to" }, icon("search"), h("span", "Go to…"), h("kbd", "/")),
		h(
			"div.pages",
			offeredPages().map(([path, name, shape]) =>
				link(
					path,
					{ "aria-current": path === first ? "page" : null },
					icon(shape),
					h("span", name),
					path === "" && attention.length > 0 && h("span", { class: `count is-${attention[0]}`, title: count(attention.length, "problem") }, String(attention.length))
				)
			)
		),
		h(
			"div.foot",
			health.text && link("cluster", { key: "health", class: `health ${health.tone}` }, icon(health.tone === "good" ? "completed" : "warning"), h("span", health.text)),
			link(`manual/${Object.hasOwn(TOPICS, first) ? TOPICS[first] : "contents"}`, { key: "manual" }, icon("manual"), h("span", "Manual")),
			h(
				"button.plainly",
				{ key: "time", title: `Show times in ${usesUtc() ? "local time" : "UTC"}`, onclick: () => (toggleUtc(), drawFrame(), page?.draw?.()) },
				icon("running"),
				usesUtc() ? "UTC" : "Local time"
			),
			permits.signed && h("button.plainly", { title: permits.name, onclick: () => api.signOut().finally(() => location.reload()) }, "Sign out")
		)
	);
}
const drawFrame = () => patch(document.getElementById("nav"), frame());

/**
 * Shows the page for the URL. Its module returns { title, every, polls, load, view }: `load` fetches data and `view` renders it.
 * It is loaded again when the node reports a change, at most `every` milliseconds; with `polls`, also without a change.
 */
async function show() {
	page?.stop();
	const [name = "", ...rest] = here();
	const main = document.getElementById("main");
	const known = [...PAGES, MANUAL].find(([path]) => path === name);
	const module = !known ? null : (rest[0] && DETAIL_MODULES[name]) || name || "home";
	const me = (page = { stopped: false, stop: () => ((me.stopped = true), clearTimeout(me.timer), me.left?.()) });
	drawFrame();
	const current = document.querySelector("#nav [aria-current]");
	current?.parentNode.scrollTo(current.offsetLeft - 99, 0);
	if (!module) return void main.replaceChildren(empty("Page not found", link("", {}, "Home")));

	let data, failed, since;
	const draw = () => {
		if (me.stopped || !me.page) return;
		document.title = `${me.page.title} · Holdfast`;
		const content =
			data !== undefined
				? me.page.view(data)
				: failed
					? problem(failed)
					: h("p.quiet", { role: "status" }, "Loading…", health.lacksLeaders && ` ${NO_LEADER}, so this may take long.`);
		const stale =
			failed &&
			data !== undefined &&
			h(
				"div.stale",
				{ role: "alert", key: "stale" },
				icon("warning"),
				`${failed.status ? failed.message : health.lacksLeaders ? NO_LEADER : "The node is not responding"}. Showing data from ${clock(since)}; retrying.`
			);
		patch(main, h("main", { id: "main", tabindex: "-1", class: stale ? "old" : null }, stale, h("div", { class: `page ${module}`, key: location.pathname }, content)));
		me.page.drawn?.();
	};
	me.draw = draw;
	const problem = error =>
		error.status === 401
			? signIn()
			: error.status === 404 && isUnlistedNamespace()
				? unknownNamespace(error)
				: health.lacksLeaders && (error.status === 0 || error.status === 503)
					? empty(NO_LEADER, "This page may need one of them. ", link("cluster", {}, "Cluster"), " shows which nodes are down.")
					: h(
							"div.empty",
							h(
								"strong",
								error.status === 403
									? "Not allowed"
									: error.status === 404 || error.status === 410
										? "Not found"
										: error.status === 0 || error.status === 503
											? "This node is not responding"
											: "Request failed"
							),
							h("p", `${error.message[0].toUpperCase()}${error.message.slice(1)}.`),
							error.status === 0 || error.status === 503
								? h("p", advice("Any other node of the cluster serves the same pages. To diagnose this one, check `holdfast status` and its log."))
								: h("p", link(name, {}, "Back to the list")),
							h("button", { onclick: load }, "Try again")
						);
	async function load() {
		clearTimeout(me.timer);
		if (me.stopped) return;
		const startedAt = Date.now();
		if (!document.hidden || data === undefined) {
			try {
				const answer = await me.page.load().catch(async error => {
					const other = error.status === 404 && rest[0] && (await otherNamespaceOf(rest[0]));
					if (!other || me.stopped) throw error;
					location.replace(`${api.rootOf(other)}${name}/${rest[0]}`);
					return new Promise(() => {});
				});
				[data, failed, since] = [answer, null, new Date()];
			} catch (error) {
				if (!(error instanceof api.ApiError)) console.error(error);
				failed = error;
				if (error.status === 401) data = undefined;
			}
			draw();
		}
		// Slow requests are repeated less often.
		me.next = Date.now() + Math.max(me.page.every ?? 0, 5 * (Date.now() - startedAt));
		if (!me.stopped && me.page.every && !mustSignIn) me.timer = setTimeout(load, failed ? 3000 : me.page.polls ? me.next - Date.now() : IDLE_REFRESH_MS);
	}
	me.changed = () => {
		if (me.stopped || !me.page?.every || failed || mustSignIn) return;
		clearTimeout(me.timer);
		me.timer = setTimeout(load, Math.max(0, me.next - Date.now()));
	};

	const { default: make } = await import(`./${module}.js`);
	if (me.stopped) return;
	me.page = make({ parts: rest, draw, load, go });
	me.left = () => me.page.left?.();
	const loadingTimer = setTimeout(() => data === undefined && !failed && draw(), 150);
	await load();
	clearTimeout(loadingTimer);
}

export function go(to, { replace = false } = {}) {
	history[replace ? "replaceState" : "pushState"](null, "", api.pageUrl(to));
	if (replace) return;
	scrollTo(0, 0);
	document.getElementById("main").focus({ preventScroll: true });
	show();
}

const isUnlistedNamespace = () => api.NAMESPACE && permits.namespaces && !permits.namespaces.includes(api.NAMESPACE);

/** Renders a failed read of a namespace without deployments. Its first one can be registered from here. */
function unknownNamespace(error) {
	const register = () => registerDeployment().then(() => location.reload());
	return h(
		"div.empty",
		h("strong", "Not found"),
		h("p", richText(`${error.message[0].toUpperCase()}${error.message.slice(1)}.`)),
		h("p", "Choose another namespace in the menu, or deploy an app to ", h("b", api.NAMESPACE), "."),
		actionButton("operate", "Register…", register)
	);
}

function signIn() {
	mustSignIn = true;
	permits.signed = false;
	health = { text: "Not signed in", tone: "" };
	drawFrame();
	return signInForm();
}

/** Long-polls the node for changes and notifies the current page. */
async function watch(mark) {
	// No page refreshes more often than this.
	let pause = 500;
	try {
		if (document.hidden || mustSignIn) pause = 1000;
		else {
			const answer = await api.changes(mark);
			if (answer.mark !== mark) page?.changed?.();
			mark = answer.mark;
		}
	} catch {
		page?.changed?.(); // The reload shows the error.
		pause = 3000;
	}
	setTimeout(watch, pause, mark);
}

function healthOf({ nodes, partitions }) {
	const members = nodes.filter(node => node.state !== "removed"),
		alive = members.filter(node => node.alive).length;
	if (lacksLeaders({ partitions })) return { text: "Partitions without a leader", tone: "bad", lacksLeaders: true };
	return { text: `${alive} of ${count(members.length, "node")} up`, tone: alive === members.length ? "good" : "bad" };
}

/** Shows the cluster's health without waiting for the queries, which are slow while a partition has no leader. */
function showHealth(cluster) {
	const before = health;
	health = healthOf(cluster);
	drawFrame();
	if (before.lacksLeaders !== health.lacksLeaders) page?.draw?.();
}

async function pollHealth() {
	if (!document.hidden && !mustSignIn) {
		try {
			const found = await loadProblems(showHealth);
			if (!found.cluster) health = { text: "", tone: "" };
			attention = problems(found)
				.map(line => line.level)
				.filter(level => level !== "hold");
		} catch (error) {
			health = error.status === 404 ? { text: "", tone: "" } : { text: "No response", tone: "bad" }; // The page reports an unknown namespace.
		}
		drawFrame();
	}
	setTimeout(pollHealth, 10_000);
}

const jump = () => openSearch([...offeredPages(), MANUAL], go);

addEventListener("popstate", show);
addEventListener("click", event => {
	const to = event.target.closest?.("a[href]");
	if (!to?.getAttribute("href").startsWith(api.ROOT) || event.defaultPrevented || event.button || event.metaKey || event.ctrlKey || event.shiftKey || to.download || to.target)
		return;
	event.preventDefault();
	go(api.pageOf(to.getAttribute("href")));
});
addEventListener("keydown", event => {
	const typing = event.target.closest?.("input, textarea, select, dialog");
	if ((event.key === "/" && !typing) || (event.key === "k" && (event.metaKey || event.ctrlKey))) {
		event.preventDefault();
		jump();
	}
});

await finishSignOn();
await signInByLink();
document.body.append(
	h("a.skip", { href: "#main" }, "Skip to content"),
	frame(),
	h("main", { id: "main", tabindex: "-1" }),
	h("div", { id: "toast", role: "status", "aria-live": "polite" })
);
const who = await api.session().catch(() => null);
if (who)
	Object.assign(permits, Object.fromEntries(who.permits.map(one => [one, true])), {
		signed: who.needed && who.permits.length > 0,
		known: true,
		name: who.name,
		services: who.services,
		namespaces: who.namespaces,
		cluster: who.cluster,
		payloads: who.payloads,
		servicesOf: who.services_of,
		address: who.socket ?? `${location.hostname}:${who.grpc_port}`.replace(/^(localhost|127.0.0.1):8081$/, "")
	});
attend(who);
mustSignIn = !!who?.needed && !permits.signed;
if (who?.must_choose_namespace && !api.NAMESPACE) location.replace(api.rootOf(who.namespaces[0]) + location.pathname.slice(api.ROOT.length) + location.search + location.hash);
else {
	show();
	pollHealth();
	watch();
}
