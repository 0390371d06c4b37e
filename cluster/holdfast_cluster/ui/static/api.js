// The node's interfaces, as far as the pages use them: the REST routes, SQL, and calls by way of the ingress.

export class Problem extends Error {
	constructor(message, status) {
		super(message);
		this.status = status; // 0: no answer
	}
}

/** Numbers that a browser would round become texts. */
export const whole = json => json.replace(/"(?:[^"\\]|\\.)*"|[-+.\w]+/g, word => (/^-?\d{16,}$/.test(word) ? `"${word}"` : word));

async function ask(method, path, body, seconds = 20) {
	let answer;
	try {
		answer = await fetch(`/ui/${path}`, {
			method,
			headers: { accept: "application/json", ...(body === undefined ? {} : { "content-type": "application/json" }) },
			body,
			signal: AbortSignal.timeout(seconds * 1000)
		});
	} catch (error) {
		throw new Problem(error.name === "TimeoutError" ? `no answer within ${seconds} s` : "the node does not answer", 0);
	}
	const text = await answer.text();
	let document = text || null;
	try {
		document = JSON.parse(whole(text));
	} catch {
		// a handler may answer anything
	}
	if (!answer.ok) throw new Problem(document?.message ?? `it answered ${answer.status}`, answer.status);
	return { document, text, id: answer.headers.get("x-restate-id"), missing: answer.headers.get("x-holdfast-missing-partitions") };
}

const rest = async (method, path, body, seconds) => (await ask(method, `api/${path}`, JSON.stringify(body), seconds)).document;
const part = encodeURIComponent;
export const quote = text => `'${String(text).replaceAll("'", "''")}'`;
export const list = texts => `(${texts.map(quote).join(", ")})`;
/** For LIKE … ESCAPE '\': what people type is found as it stands. */
export const like = text => `${quote(`%${text.replace(/[\\%_]/g, "\\$&")}%`)} ESCAPE '\\'`;

export const session = async () => (await ask("GET", "session")).document;
export const signIn = async token => (await ask("POST", "session", token)).document;
export const signOut = () => ask("DELETE", "session");

async function table(method, path, body) {
	const { document, missing } = await ask(method, `api/${path}`, body);
	document.rows.missing = missing; // partitions without a leader
	return document.rows;
}
export const query = sql => table("POST", "query", JSON.stringify({ query: sql }));
const COLUMNS =
	"id,target,target_service_name,target_service_key,scope,target_handler_name,status,completion_result,completion_failure,created_at,completed_at,next_retry_at,attempt,last_failure,waiting_for,invoked_by,invoked_by_id,idempotency_key,pinned_deployment_id,partition,attributes";
function readable(rows) {
	for (const row of rows) {
		row.waiting_for = (row.waiting_for ?? []).join("; ");
		row.attributes = Object.entries(JSON.parse(whole(row.attributes ?? "{}"))).map(pair => pair.join("="));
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
/** Refused when the state is not what it was at `version`. */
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
/** Answers when something has changed since `mark`, or after a while. */
export const changes = mark => rest("GET", `changes?after=${part(mark ?? "")}`, undefined, 40);
/** `body` is JSON already. */
export const call = (path, body) => ask("POST", `call/${path}`, body, 900);
