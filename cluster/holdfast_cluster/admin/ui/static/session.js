// Signing in, with a token or at a provider, and keeping the session alive while its user is active.
import { h } from "./dom.js";
import * as api from "./api.js";
import { richText } from "./parts.js";

const CALLBACK = `${location.origin}${api.ROOT}callback`;
const RETURN_TO = "holdfast.returnTo";
const RENEWAL_MS_MAX = 60_000;

let offersSignOn = false;
let isEmbedded = false;
let failure = "";

/** Finishes the sign-in if the provider has just sent the browser back, and loads the page on which it began. */
export async function finishSignOn() {
	if (location.origin + location.pathname !== CALLBACK) return;
	const query = location.search.slice(1);
	history.replaceState(null, "", api.ROOT);
	try {
		const { document: answer } = await api.finishSignOn(CALLBACK, query);
		if (answer.url) return await new Promise(() => location.assign(answer.url)); // The provider must be asked again.
	} catch (error) {
		failure = error.message;
		return;
	}
	history.replaceState(null, "", sessionStorage.getItem(RETURN_TO) ?? api.ROOT);
	location.reload(); // A page's namespace is fixed when it loads.
	await new Promise(() => {});
}

/** Signs in with the token in the link that an embedded node prints, and removes it from the address bar. */
export async function signInByLink() {
	const token = location.hash.match(/^#token=(.+)/)?.[1];
	if (!token) return;
	history.replaceState(null, "", location.pathname + location.search);
	try {
		if ("socket" in (await api.session())) await api.signIn(token); // On a server, a link must not change the user.
	} catch (error) {
		failure = error.message;
	}
}

/** Takes the node's description of the session, and from then on reports the user's activity to the node. */
export function attend(who) {
	offersSignOn = !!who?.sign_on;
	isEmbedded = who?.socket !== undefined;
	if (!who?.idle_seconds || !who.role) return;
	let due = 0;
	const renew = () => {
		if (Date.now() < due) return;
		due = Date.now() + Math.min(RENEWAL_MS_MAX, (who.idle_seconds * 1000) / 10);
		api.renewSession().catch(() => {}); // The page's own requests show an ended session, or a node that is down.
	};
	for (const type of ["pointerdown", "keydown", "wheel"]) addEventListener(type, renew, { capture: true, passive: true });
	renew();
}

export function signInForm() {
	const attempt = action => async event => {
		event.preventDefault();
		const form = event.target.closest("form");
		try {
			await action(form);
		} catch (error) {
			failure = error.message;
			form.querySelector("output").replaceChildren(...richText(failure));
		}
	};
	const withToken = attempt(async form => {
		await api.signIn(form.querySelector("input").value.trim());
		location.reload();
	});
	const atProvider = attempt(async () => {
		sessionStorage.setItem(RETURN_TO, location.href);
		location.assign(await api.startSignOn(CALLBACK));
	});
	const help = isEmbedded
		? "Open the link that the program printed when it started, or paste the token at its end. A site keeps its link in the file sockets/ui.url of its data folder."
		: "This node requires a token. Create one with `holdfast token NAME --role operator`. The role read-only can view everything but change nothing.";
	return h(
		"form.signin",
		{ onsubmit: withToken },
		h("h1", "Sign in"),
		offersSignOn && h("button.primary", { type: "button", onclick: atProvider }, "Continue with single sign-on"),
		h("p.quiet", richText(offersSignOn ? "Or use a token from `holdfast token`." : help)),
		h("label.field", h("span", "Token"), h("input", { type: "password", name: "token", autocomplete: "current-password", required: true, placeholder: "hf_…" })),
		h("output.bad", { role: "alert" }, failure && richText(failure)),
		h(offersSignOn ? "button" : "button.primary", { type: "submit" }, "Sign in")
	);
}
