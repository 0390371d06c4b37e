// Deterministic handlers that exercise the context of the TypeScript SDK. services.py has the same handlers in Python,
// and both get the same requests.
import * as restate from "@restatedev/restate-sdk";
import * as forLambda from "@restatedev/restate-sdk/lambda";
import http from "node:http";
import http2 from "node:http2";

const { RestatePromise, TerminalError } = restate;
const pause = (ms) => new Promise((done) => setTimeout(done, ms));
const settled = (result) => (result.status === "fulfilled" ? result.value : `!${result.reason.message}`);

const calls = restate.service({
  name: "Calls",
  handlers: {
    echo: async (ctx, value) => value ?? null,
    fail: async (ctx, { code, message }) => {
      throw new TerminalError(message, { errorCode: code });
    },
    late: async (ctx, { ms, value, fails }) => {
      await ctx.sleep(ms);
      if (fails) throw new TerminalError(value);
      return value;
    },
    headers: async (ctx) => ctx.request().headers.get("x-mine") ?? null,
    traceparent: async (ctx) => ctx.request().attemptHeaders.get("traceparent") ?? null,
    // steps
    steps: async (ctx, count) => {
      const seen = [];
      for (let i = 0; i < count; i++) seen.push(await ctx.run(`step ${i}`, () => i * i));
      return seen;
    },
    parallelSteps: async (ctx, count) =>
      RestatePromise.all(Array.from({ length: count }, (_, i) => ctx.run(`step ${i}`, async () => (await pause(5), i)))),
    stepFails: async (ctx) => {
      try {
        await ctx.run("never", () => { throw new Error("again"); }, { maxRetryAttempts: 3, initialRetryInterval: 10 });
        return "no";
      } catch (error) {
        return error instanceof TerminalError ? `terminal: ${error.message}` : "not terminal";
      }
    },
    stepRetries: async (ctx) => {
      const id = ctx.request().id;
      const third = () => {
        attempts.set(id, (attempts.get(id) ?? 0) + 1);
        if (attempts.get(id) < 3) throw new Error("not yet");
        return attempts.get(id);
      };
      return ctx.run("third time", third, { initialRetryInterval: 10 });
    },
    handlerRetries: async (ctx, key) => {
      attempts.set(key, (attempts.get(key) ?? 0) + 1);
      if (attempts.get(key) < 3) throw new Error("the handler fails twice");
      return attempts.get(key);
    },
    // calls
    call: async (ctx, value) => ctx.serviceClient(calls).echo(value),
    callObject: async (ctx, { key, by }) => ctx.objectClient(counter, key).add(by),
    callFails: async (ctx, message) => {
      try {
        await ctx.serviceClient(calls).fail({ code: 418, message });
        return "no";
      } catch (error) {
        return `${error.code}: ${error.message}`;
      }
    },
    callWithHeaders: async (ctx, value) =>
      ctx.genericCall({
        service: "Calls", method: "headers", parameter: null, headers: { "x-mine": value },
        inputSerde: restate.serde.json, outputSerde: restate.serde.json,
      }),
    callTwice: async (ctx, key) => {
      const call = () =>
        ctx.genericCall({
          service: "Counter", method: "add", key, parameter: 1, idempotencyKey: key,
          inputSerde: restate.serde.json, outputSerde: restate.serde.json,
        });
      return [await call(), await call()];
    },
    sendAndAttach: async (ctx, value) => {
      const handle = ctx.genericSend({
        service: "Calls", method: "late", parameter: { ms: 50, value }, inputSerde: restate.serde.json, idempotencyKey: value,
      });
      return ctx.attach(await handle.invocationId, restate.serde.json);
    },
    sendLater: async (ctx, key) => {
      ctx.objectSendClient(counter, key).add(100, restate.rpc.sendOpts({ delay: 3600000 }));
      const soon = ctx.objectSendClient(counter, key).add(5, restate.rpc.sendOpts({ delay: 100, idempotencyKey: key }));
      const sum = await ctx.attach(await soon.invocationId, restate.serde.json);
      return [sum, await ctx.objectClient(counter, key).value()];
    },
    cancelCallee: async (ctx) => {
      const call = ctx.serviceClient(calls).late({ ms: 60000, value: "never" });
      ctx.cancel(await call.invocationId);
      try {
        return await call;
      } catch (error) {
        return `${error.code}: ${error.message}`;
      }
    },
    // waits
    sleep: async (ctx, ms) => {
      await ctx.sleep(ms, "nap");
      return "awake";
    },
    awakeable: async (ctx, key) => {
      const { id, promise } = ctx.awakeable();
      await ctx.objectClient(counter, key).note(id);
      return promise;
    },
    completeOwn: async (ctx, value) => {
      const first = ctx.awakeable();
      const second = ctx.awakeable();
      ctx.resolveAwakeable(first.id, value);
      ctx.rejectAwakeable(second.id, "refused");
      return [await first.promise, await second.promise.catch((error) => error.message)];
    },
    signal: async (ctx) => ctx.signal("go"),
    signalOther: async (ctx, value) => {
      const call = ctx.serviceClient(calls).signal();
      ctx.invocation(await call.invocationId).signal("go").resolve(value);
      return call;
    },
    timeout: async (ctx) => {
      try {
        await ctx.awakeable().promise.orTimeout(50);
        return "no";
      } catch (error) {
        return error instanceof restate.TimeoutError ? "timed out" : `${error}`;
      }
    },
    // combinations
    all: async (ctx) => RestatePromise.all([late(ctx, 60, "a"), late(ctx, 20, "b"), ctx.run("c", () => "c")]),
    allFails: async (ctx) => {
      const started = late(ctx, 60000, "never");
      return RestatePromise.all([started, late(ctx, 20, "broken", true)]).catch(async (error) => {
        ctx.cancel(await started.invocationId);
        return error.message;
      });
    },
    race: async (ctx) => RestatePromise.race([late(ctx, 90000, "slow"), late(ctx, 20, "fast")]),
    any: async (ctx) => RestatePromise.any([late(ctx, 10, "broken", true), late(ctx, 60, "good"), late(ctx, 90000, "slow")]),
    allSettled: async (ctx) =>
      (await RestatePromise.allSettled([late(ctx, 60, "good"), late(ctx, 10, "broken", true)])).map(settled),
    nested: async (ctx) =>
      RestatePromise.race([
        RestatePromise.all([late(ctx, 30, "a"), late(ctx, 60, "b")]),
        RestatePromise.all([late(ctx, 10, "c"), late(ctx, 90000, "d")]),
      ]),
    // values that must be the same in each attempt
    same: async (ctx) => {
      const before = [ctx.rand.uuidv4(), ctx.rand.random(), await ctx.date.now()];
      await ctx.sleep(20);
      const after = await ctx.run("seen", () => before);
      return before.every((value, i) => value === after[i]);
    },
    large: async (ctx, size) => (await ctx.run("large", () => "x".repeat(size))).length,
    cancelled: async (ctx) => {
      try {
        await ctx.sleep(60000);
      } catch (error) {
        await ctx.run("clean up", () => "done");
        throw error;
      }
    },
  },
});

const attempts = new Map();
const late = (ctx, ms, value, fails = false) => ctx.serviceClient(calls).late({ ms, value, fails });

const counter = restate.object({
  name: "Counter",
  handlers: {
    add: async (ctx, by) => {
      const value = ((await ctx.get("value")) ?? 0) + by;
      ctx.set("value", value);
      return value;
    },
    value: restate.handlers.object.shared(async (ctx) => (await ctx.get("value")) ?? 0),
    note: async (ctx, text) => ctx.set("note", text),
    noted: restate.handlers.object.shared(async (ctx) => await ctx.get("note")),
    fill: async (ctx, names) => {
      for (const name of names) ctx.set(name, name.length);
      return (await ctx.stateKeys()).sort();
    },
    clearAll: async (ctx) => {
      ctx.clearAll();
      return [await ctx.get("value"), await ctx.stateKeys()];
    },
    slowAdd: async (ctx, by) => {
      const before = (await ctx.get("value")) ?? 0;
      await ctx.sleep(50);
      ctx.set("value", before + by);
      return before + by;
    },
    callOwnKey: async (ctx, by) => ctx.objectClient(counter, ctx.key).add(by),
  },
});

const lazy = restate.object({
  name: "Lazy",
  handlers: {
    add: async (ctx, by) => {
      const value = ((await ctx.get("value")) ?? 0) + by;
      ctx.set("value", value);
      return [value, await ctx.stateKeys()];
    },
  },
  options: { enableLazyState: true },
});

const signup = restate.workflow({
  name: "Signup",
  handlers: {
    run: async (ctx, name) => {
      ctx.set("name", name);
      const answer = await ctx.promise("answer");
      await ctx.promise("done").resolve(`${name} said ${answer}`);
      return answer;
    },
    answer: async (ctx, text) => {
      await ctx.promise("answer").resolve(text);
      return (await ctx.promise("answer").peek()) ?? null;
    },
    peek: async (ctx) => (await ctx.promise("answer").peek()) ?? null,
    done: async (ctx) => [await ctx.promise("done"), await ctx.get("name")],
    reject: async (ctx, text) => ctx.promise("answer").reject(text),
  },
});

// The remaining operations of a context.
const more = restate.service({
  name: "More",
  handlers: {
    about: async (ctx, value) => {
      const { target, body, headers, idempotencyKey, scope, limitKey } = ctx.request();
      ctx.console.info("seen once");
      return [`${target}`, new TextDecoder().decode(body), headers.get("x-mine") ?? null, idempotencyKey ?? null, scope ?? null, limitKey ?? null];
    },
    unnamedSteps: async (ctx) => [await ctx.run(() => 1), await ctx.run(async () => {}) ?? null, await ctx.run("", () => "")],
    binaryStep: async (ctx) => [...(await ctx.run("bytes", () => Uint8Array.of(0, 255, 10), { serde: restate.serde.binary }))],
    stepRunsOut: async (ctx) => {
      const options = { maxRetryDuration: 100, initialRetryInterval: 10, maxRetryInterval: 20, retryIntervalFactor: 1 };
      return ctx.run("never", () => { throw new Error("again"); }, options).catch((error) => `${error.code} ${error.message}`);
    },
    stepIsTerminal: async (ctx) =>
      ctx.run("refuses", () => { throw new TerminalError("no money", { errorCode: 402, metadata: { account: "7" } }); })
        .catch((error) => [error.code, error.message, error.metadata ?? null]),
    failsWith: async (ctx, metadata) => {
      throw new TerminalError("with metadata", { errorCode: 409, metadata });
    },
    seesMetadata: async (ctx) =>
      ctx.serviceClient(more).failsWith({ a: "1", "b ü": "2" }).catch((error) => [error.code, error.message, error.metadata ?? null]),
    dates: async (ctx) => (await ctx.date.now()) <= Date.parse(await ctx.date.toJSON()),
    sends: async (ctx, key) => {
      const first = ctx.objectSendClient(counter, key).add(1, restate.rpc.sendOpts({ idempotencyKey: key, headers: { a: "b" } }));
      const second = ctx.objectSendClient(counter, key).add(1, restate.rpc.sendOpts({ idempotencyKey: key }));
      ctx.serviceSendClient(calls).echo(key, restate.rpc.sendOpts({ delay: 3600000 }));
      return [(await first.invocationId) === (await second.invocationId), await ctx.attach(await first.invocationId, restate.serde.json)];
    },
    workflows: async (ctx, key) => {
      ctx.workflowSendClient(signup, key).run("Ada");
      const before = await ctx.workflowClient(signup, key).peek();
      await ctx.workflowClient(signup, key).answer("yes");
      return [before, await ctx.workflowClient(signup, key).done()];
    },
    runsTwice: async (ctx, key) => {
      ctx.workflowSendClient(signup, key).run("Ada");
      return ctx.workflowClient(signup, key).run("Bob").catch((error) => `${error.code} ${error.message}`);
    },
    reference: async (ctx) => {
      const taken = ctx.serviceClient(calls).signal();
      ctx.invocation(await taken.invocationId).signal("go").reject(new TerminalError("not today", { errorCode: 423 }));
      const slept = ctx.serviceSendClient(calls).late({ ms: 60000, value: "never" });
      const other = ctx.invocation(await slept.invocationId);
      const result = await taken.catch((error) => `${error.code} ${error.message}`);
      other.cancel();
      return [result, await other.attach().catch((error) => `${error.code} ${error.message}`)];
    },
    attachesNothing: async (ctx) =>
      ctx.attach("inv_1aaaaaaaaaaa0aaaaaaaaaaaaaaaaaaaaa").catch((error) => `${error.code} ${error.message}`),
    refusedPromise: async (ctx) => {
      const { id, promise } = ctx.awakeable();
      ctx.rejectAwakeable(id, new TerminalError("closed", { errorCode: 410 }));
      return promise.catch((error) => `${error.code} ${error.message}`);
    },
    emptyPromise: async (ctx) => {
      const { id, promise } = ctx.awakeable();
      ctx.resolveAwakeable(id);
      return (await promise) ?? null;
    },
    mapped: async (ctx) => [
      await ctx.run("one", () => 1).map((value) => value + 1),
      await ctx.serviceClient(calls).fail({ code: 418, message: "tea" }).map((value, failure) => failure.code),
      await ctx.sleep(5).map(() => "slept").orTimeout(60000),
    ],
    inTime: async (ctx) => ctx.serviceClient(calls).late({ ms: 10, value: "in time" }).orTimeout({ minutes: 1 }),
    many: async (ctx, count) =>
      (await RestatePromise.all(Array.from({ length: count }, (_, i) => ctx.serviceClient(calls).echo(i)))).reduce((a, b) => a + b, 0),
    byName: async (ctx, key) =>
      ctx.genericCall({
        service: "Counter", method: "add", key, parameter: 4, name: "adds four", headers: { "x-mine": "h" },
        inputSerde: restate.serde.json, outputSerde: restate.serde.json,
      }),
    rawBytes: async (ctx) => {
      const sent = ctx.genericSend({ service: "More", method: "about", parameter: new TextEncoder().encode("[1]"), name: "raw", delay: 20 });
      return ctx.attach(await sent.invocationId, restate.serde.json);
    },
  },
});

const store = restate.object({
  name: "Store",
  handlers: {
    edit: async (ctx) => {
      ctx.set("a", 1);
      ctx.set("b", Uint8Array.of(1, 2), restate.serde.binary);
      ctx.set("a", 2);
      ctx.clear("b");
      ctx.clear("never there");
      return [ctx.key, await ctx.get("a"), await ctx.get("b"), await ctx.stateKeys()];
    },
    see: restate.handlers.object.shared(async (ctx) => [ctx.key, await ctx.get("a"), await ctx.get("c"), await ctx.stateKeys()]),
    failsAfterSet: async (ctx) => {
      ctx.set("a", 3);
      throw new TerminalError("it stays set");
    },
  },
});

// A program is a list of commands that exercise the context; test_official_sdks.py predicts its result.
const attempt = (promise) => promise.catch((error) => `${error.code} ${error.message}`);
const programs = restate.object({
  name: "Programs",
  handlers: {
    run: async (ctx, program) => {
      const results = [];
      for (const [name, ...given] of program) results.push(await commands[name](ctx, ...given));
      return results;
    },
  },
});
const run = (ctx, [key, program]) => ctx.objectClient(programs, key).run(program);
const commands = {
  step: (ctx, n) => ctx.run("double", () => 2 * n),
  sleep: async (ctx, ms) => (await ctx.sleep(ms), "slept"),
  add: async (ctx, n) => {
    ctx.set("count", ((await ctx.get("count")) ?? 0) + n);
    return ctx.get("count");
  },
  fail: async (ctx, code) => {
    throw new TerminalError("failed", { errorCode: code });
  },
  call: (ctx, called) => attempt(run(ctx, called)),
  all: async (ctx, ...called) => attempt(RestatePromise.all(called.map((each) => run(ctx, each)))),
  each: async (ctx, ...called) => {
    const pending = called.map((each) => run(ctx, each));
    const results = [];
    for (const each of pending) results.push(await attempt(each));
    return results;
  },
  promise: async (ctx, value) => {
    const { id, promise } = ctx.awakeable();
    ctx.resolveAwakeable(id, value);
    return promise;
  },
};

const services = [calls, counter, lazy, signup, more, store, programs];
const port = Number(process.env.PORT);
const identityKeys = process.env.IDENTITY_KEY ? [process.env.IDENTITY_KEY] : undefined;
const logger = process.env.VERBOSE ? undefined : () => {};
const options = { services, identityKeys, ...(logger && { logger }) };

// A mock of AWS: Lambda's Invoke, with the SDK's own adapter behind it, and AssumeRole of STS. A request must be signed
// with the key that was issued for its role.
async function aws(request, response) {
  const parts = [];
  for await (const part of request) parts.push(part);
  const body = Buffer.concat(parts);
  const answer = (status, headers, text) => response.writeHead(status, headers).end(text);
  const signed = request.headers.authorization ?? "";
  if (request.url === "/" && `${body}`.includes("Action=AssumeRole")) {
    const role = new URLSearchParams(`${body}`).get("RoleArn").split("/").pop();
    const keys = `<AccessKeyId>AKIA${role}</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>`;
    const until = new Date(Date.now() + 3600e3).toISOString();
    const result = `<AssumeRoleResult><Credentials>${keys}<Expiration>${until}</Expiration></Credentials></AssumeRoleResult>`;
    return answer(200, { "content-type": "text/xml" }, `<AssumeRoleResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">${result}</AssumeRoleResponse>`);
  }
  const [, name] = request.url.match(/^\/2015-03-31\/functions\/([^/]+)\/invocations$/) ?? [];
  const [, key] = signed.match(/^AWS4-HMAC-SHA256 Credential=(\w+)\/\d+\/eu-central-1\/lambda\/aws4_request, /) ?? [];
  if (!name || !key) return answer(403, {}, JSON.stringify({ message: `not signed: ${signed}` }));
  const [, , , , , , fn] = decodeURIComponent(name).split(":");
  if (fn === "missing") return answer(404, { "x-amzn-errortype": "ResourceNotFoundException" }, JSON.stringify({ Message: "Function not found" }));
  if (fn === "restricted" && key !== "AKIAinvoker") return answer(403, {}, JSON.stringify({ Message: `not for ${key}` }));
  if (body.length > 6291456) return answer(413, {}, JSON.stringify({ Message: "Request must be smaller than 6291456 bytes" }));
  if (process.env.RECORD) console.log(`${body}`.slice(0, 2000));
  try {
    const result = JSON.stringify(await lambda(JSON.parse(body), { functionName: fn }));
    if (result.length > 6291556) throw new Error("Response payload size exceeded maximum allowed payload size (6291556 bytes).");
    answer(200, { "content-type": "application/json" }, result);
  } catch (error) {
    answer(200, { "x-amz-function-error": "Unhandled" }, JSON.stringify({ errorType: "Error", errorMessage: error.message }));
  }
}
// With FUNCTION_PORT, functions run in another process, which takes each event as a POST request to /NAME on that port.
async function remote(event, { functionName }) {
  const response = await fetch(`http://127.0.0.1:${process.env.FUNCTION_PORT}/${functionName}`, { method: "POST", body: JSON.stringify(event) });
  return response.json();
}
const lambda = process.env.FUNCTION_PORT ? remote : forLambda.createEndpointHandler(options);

switch (process.env.MODE ?? "both ways") {
  case "Lambda":
    http.createServer(aws).listen(port, "127.0.0.1");
    break;
  case "both ways":
    http2.createServer(restate.createEndpointHandler(options)).listen(port, "127.0.0.1");
    break;
  case "request-response":
    http2.createServer(restate.createEndpointHandler({ ...options, bidirectional: false })).listen(port, "127.0.0.1");
    break;
  case "HTTP/1.1":
    http.createServer(restate.createEndpointHandler({ ...options, bidirectional: false })).listen(port, "127.0.0.1");
    break;
}
