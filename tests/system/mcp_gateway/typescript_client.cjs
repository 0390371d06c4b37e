// Lets a test drive the official TypeScript client of MCP. Each line of stdin is a command, and each line of stdout is
// the result of a command or an event. The argument is the JSON of {stdio or url, hasForms}.

const { createInterface } = require("node:readline");
const { Client } = require("@modelcontextprotocol/sdk/client/index.js");
const { StdioClientTransport } = require("@modelcontextprotocol/sdk/client/stdio.js");
const { StreamableHTTPClientTransport } = require("@modelcontextprotocol/sdk/client/streamableHttp.js");
const { CallToolResultSchema, ElicitRequestSchema } = require("@modelcontextprotocol/sdk/types.js");

const { stdio, url, hasForms } = JSON.parse(process.argv[2]);
const client = new Client({ name: "desktop", version: "1" }, { capabilities: hasForms ? { elicitation: {} } : {} });
const print = (message) => console.log(JSON.stringify(message));
const openForms = [];

if (hasForms) {
	client.setRequestHandler(ElicitRequestSchema, (request) => {
		print({ event: request.params });
		return new Promise((resolve) => openForms.push(resolve));
	});
}

const commands = {
	list: () => client.listTools(),
	call: (name, args) => client.callTool({ name, arguments: args }),
	// Fires the client's own timers of the open requests, so that no test waits for a minute.
	timeOut: () => [...client._timeoutInfo.values()].forEach((timer) => timer.onTimeout()),
	fill: (content) => openForms.shift()({ action: "accept", content }),
	async stream(name, args) {
		let last;
		for await (last of client.experimental.tasks.callToolStream({ name, arguments: args })) {
			if (last.type === "taskCreated") print({ event: last.task });
		}
		if (last.type === "error") throw last.error;
		return last.result;
	},
	getTask: (id) => client.experimental.tasks.getTask(id),
	taskResult: (id, options) => client.experimental.tasks.getTaskResult(id, CallToolResultSchema, options),
	cancelTask: (id) => client.experimental.tasks.cancelTask(id),
};

async function run({ id, command, args }) {
	try {
		print({ id, result: (await commands[command](...args)) ?? null });
	} catch (error) {
		print({ id, error: String(error) });
	}
}

async function main() {
	await client.connect(url ? new StreamableHTTPClientTransport(new URL(url)) : new StdioClientTransport(stdio));
	for await (const line of createInterface({ input: process.stdin })) run(JSON.parse(line));
	await client.close();
	process.exit(0);
}

main();
