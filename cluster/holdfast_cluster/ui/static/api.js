// The client for the node's interfaces: the REST routes, SQL, and calls through the ingress.

/** The path of the pages, with a trailing slash. It is /ui/ unless a proxy serves them elsewhere. */
export const ROOT = new URL(".", import.meta.url).pathname;

/** Returns the URL of a page. A slash within a name becomes ~2F, because a proxy that decodes %2F would break the links in index.html. */
export const pageUrl = to => ROOT + to.replace(/^[^?#]*/, path => path.replaceAll("~", "~7E").replaceAll("%2F", "~2F"));
/** The inverse of `pageUrl`. */
export const pageOf = url => url.slice(ROOT.length).replace(/^[^?#]*/, path => path.replaceAll("~2F", "%2F").replaceAll("~7E", "~"));

export class ApiError extends Error {
	constructor(message, status) {
		super(message);
		this.status = status; // 0 if there was no response
	}
}

/** Quotes the integers in a JSON string that JavaScript would round. */
export const quoteBigIntegers = json => json.replace(/"(?:[^"\\]|\\.)*"|[-+.\w]+/g, word => (/^-?\d{16,}$/.test(word) ? `"${word}"` : word));

/** Writes ~ for % in the path of a URL, because proxies decode or refuse some escapes. The node reverses this. */
const proxySafe = url => url.replace(/^[^?]*/, path => path.replaceAll("~", "%7E").replaceAll("%", "~"));

async function request(method, path, body, seconds = 20) {
	let response;
	try {
		response = await fetch(ROOT + proxySafe(path), {
			method,
			headers: { accept: "application/json", "x-holdfast-ui": "1", ...(body === undefined ? {} : { "content-type": "application/json" }) },
			body,
			signal: AbortSignal.timeout(seconds * 1000)
		});
	} catch (error) {
		throw new ApiError(error.name === "TimeoutError" ? `no response within ${seconds} s` : "the node is not responding", 0);
	}
	const text = await response.text();
	let document = text || null;
	try {
		document = JSON.parse(quoteBigIntegers(text));
	} catch {
		// A handler's response need not be JSON.
	}
	if (!response.ok) throw new ApiError(document?.message ?? `the node returned HTTP ${response.status}`, response.status);
	return { document, text, id: response.headers.get("x-restate-id"), missing: response.headers.get("x-holdfast-missing-partitions") };
}

/** Sends a request to a REST route, and resolves to the JSON of the response. Throws ApiError. */
export const rest = async (method, path, body, seconds) => (await request(method, `api/${path}`, JSON.stringify(body), seconds)).document;
const part = encodeURIComponent;
export const quote = text => `'${String(text).replaceAll("'", "''")}'`;
export const list = texts => `(${texts.map(quote).join(", ")})`;
/** Returns a LIKE pattern that matches any string containing `text` literally. */
export const like = text => `${quote(`%${text.replace(/[\\%_]/g, "\\$&")}%`)} ESCAPE '\\'`;

export const session = async () => (await request("GET", "session")).document;
export const signIn = async token => (await request("POST", "session", token)).document;
export const signOut = () => request("DELETE", "session");

async function table(method, path, body) {
	const { document, missing } = await request(method, `api/${path}`, body);
	document.rows.missing = missing; // partitions without a leader
	return document.rows;
}
export const query = sql => table("POST", "query", JSON.stringify({ query: sql }));
const COLUMNS =
	"id,target,target_service_name,target_service_key,scope,target_handler_name,status,completion_result,completion_failure,created_at,completed_at,next_retry_at,attempt,last_failure,waiting_for,invoked_by,invoked_by_id,idempotency_key,pinned_deployment_id,partition,attributes";
function readable(rows) {
	for (const row of rows) {
		row.waiting_for = (row.waiting_for ?? []).join("; ");
		row.attributes = Object.entries(JSON.parse(quoteBigIntegers(row.attributes ?? "{}"))).map(pair => pair.join("="));
	}
	return rows;
}
/** Look up invocations by an SQL condition. To apply a user's filter, use `matching`. */
export const invocations = async which => readable(await query(`SELECT ${COLUMNS} FROM sys_invocation WHERE ${which}`));
/** The invocations that match `filter`, a list of [name, value] that the node interprets as the command line does. */
export const matching = async (filter, page) => readable(await table("GET", `invocations?${new URLSearchParams([...filter, ...Object.entries({ ...page, columns: COLUMNS })])}`));
export const countMatching = filter => table("GET", `invocations/count?${new URLSearchParams(filter)}`);
export const deployments = async () => (await rest("GET", "deployments?count=false")).deployments;
export const services = async () => (await rest("GET", "services")).services;
export const service = name => rest("GET", `services/${part(name)}`);
export const act = (verb, ids) => rest("POST", `internal/invocations_batch_operations/${verb}`, { invocation_ids: ids }, 60);
export const restartFrom = (id, entry) => rest("PATCH", `invocations/${part(id)}/restart-as-new?keep_through=${entry - 1}`);
export const state = (name, key) => rest("GET", `services/${part(name)}/state?key=${part(key)}`);
/** The node refuses the edit if the state has changed since `version`. */
export const editState = (name, object_key, set, clear, version) => rest("PATCH", `services/${part(name)}/state`, { object_key, set, clear, version });

export const limits = async () => (await rest("GET", "limits?limit=200")).limits;
export const schedules = () => rest("GET", "schedules?limit=10000");
export const schedule = (verb, name) => rest(verb === "run" ? "POST" : "PATCH", `schedules/${part(name)}/${verb}`);

export const journal = (id, from = 0, size = 1000) => rest("GET", `invocations/${part(id)}/journal?from=${from}&size=${size}`);
export const logs = id => query(`SELECT at, level, logger, text, attempt FROM sys_logs WHERE id = ${quote(id)}`);
export const stream = (id, from) => rest("GET", `invocations/${part(id)}/stream?from=${from}`);
export const why = id => rest("GET", `invocations/${part(id)}/why`);
export const cluster = () => rest("GET", "cluster-health");
export const troubles = () => rest("GET", "troubles");
export const history = minutes => rest("GET", `metrics/history?minutes=${minutes}`);
export const version = () => rest("GET", "version");
/** Long-polls until something has changed since `mark`, or until the node's timeout. */
export const changes = mark => rest("GET", `changes?after=${part(mark ?? "")}`, undefined, 40);
/** Calls a handler. `body` is already encoded as JSON. */
export const call = (path, body) => request("POST", `call/${path}`, body, 900);
