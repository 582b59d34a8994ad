// Cases for kvp2p.js against real nodes. test_javascript.py runs them, and passes the nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { gzipSync } from "node:zlib";

import { BatchIncomplete, Client, KvError, NotArrived } from "../../kvp2p/client/js/kvp2p.js";

const { urls, nowhere, losesAnswers, cutsGroups, space } = JSON.parse(process.env.NODES);
const { laterNode, scratch } = JSON.parse(process.env.NODES);
const token = process.env.KVP2P_TOKEN;
const connect = (url, options) => new Client({ url, token, retrySeconds: 60, ...options });
const kv = connect(urls[0]);

async function all(items) {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

// Return the next events, without `ready`.
async function changes(events, count) {
  const found = [];
  while (found.length < count) {
    const { value } = await events.next();
    if (value.type !== "ready") found.push(value);
  }
  return found;
}

test("keys, values and metadata arrive unchanged", async () => {
  const keys = ["%2F", "...", "/", "a b+c", "a/../b", "a?b#c&d=e", "é😀"].map((key) => `1/${key}`);
  for (const key of keys) {
    const version = await kv.put(space, key, `\ufeff${key}`, { metadata: { key }, expiresIn: 600 });
    const found = await kv.get(space, key);
    assert.deepEqual([found.text(), found.metadata], [`\ufeff${key}`, { key }]);
    assert.deepEqual([found.version, JSON.parse(found.metadataText)], [version, { key }]);
    assert.ok(found.expiresAt > Date.now() / 1000);
  }
  const names = async (prefix) => (await all(kv.list(space, { prefix }))).map((key) => key.name);
  assert.deepEqual(await names("1/"), keys);
  assert.deepEqual(await names("1/a b+"), ["1/a b+c"]);
  await kv.put(space, "bytes", new Uint8Array([1, 255, 0, 2]).subarray(1, 3));
  assert.deepEqual((await kv.get(space, "bytes")).bytes, new Uint8Array([255, 0]));
  await kv.put(space, "blob", new Blob(["[1]"]));
  assert.deepEqual((await kv.get(space, "blob")).json(), [1]);
  await kv.delete(space, "blob");
  assert.equal(await kv.get(space, "blob"), null);
});

test("a compressed value keeps its bytes and only the given headers", async () => {
  const bytes = new Uint8Array(gzipSync("hello"));
  const headers = { "content-encoding": "gzip", "content-type": "text/plain" };
  await kv.put(space, "zip/1", bytes, { headers });
  await kv.write(space, [{ op: "put", key: "zip/2", value: bytes, headers }]);
  await kv.put(space, "zip/3", bytes, { headers, ifExists: false });
  for (const key of ["zip/1", "zip/2", "zip/3"]) {
    const found = await kv.get(space, key);
    assert.deepEqual([found.bytes, found.headers], [bytes, headers]);
  }
  await assert.rejects(kv.put(space, "k", "", { headers: { expires: "0" } }), /not expires/);
});

test("a wait ends when all members show the write, or names the missing nodes", async () => {
  const version = await kv.put(space, "awaited", "1");
  const arrival = await connect(urls[1]).wait(space, version);
  assert.deepEqual([arrival.complete, arrival.version, arrival.members], [true, version, 3]);
  assert.equal((await connect(urls[2]).get(space, "awaited")).text(), "1");
  assert.deepEqual(await kv.arrival(space, version), arrival);
  await assert.rejects(kv.wait(space, version, { site: "none" }), { code: "site_not_found" });

  const missing = [{ name: "till", message: "it is silent" }];
  const incomplete = { ...arrival, complete: false, edges: 1, missingEdges: 1, missing };
  const text = JSON.stringify(incomplete).replace("missingEdges", "missing_edges");
  const server = createServer((_, response) => response.end(text));
  await once(server.listen(0, "127.0.0.1"), "listening");
  const stuck = connect(`http://127.0.0.1:${server.address().port}`);
  const error = await stuck.wait(space, version, { timeoutSeconds: 0.05 }).catch((error) => error);
  server.close().closeAllConnections();
  assert.ok(error instanceof NotArrived);
  assert.deepEqual(error.arrival, incomplete);
  assert.equal(error.message, "1 of 4 nodes are missing, such as till: it is silent");
});

test("names that the user has chosen keep their underscores", async () => {
  const metadata = { written_by: { first_name: "ada" } };
  const counted = await kv.write(space, [{ op: "increment", key: "own_name", metadata }]);
  assert.deepEqual(counted.values, { own_name: 1 });
  const [past] = (await kv.history(space, "own_name")).versions;
  assert.deepEqual([past.metadata, past.hasValue, past.timeMs > 0], [metadata, true, true]);
});

test("increments at all nodes return each number once", async () => {
  const counts = await Promise.all(urls.map((url) => connect(url).increment(space, "n")));
  assert.deepEqual(counts.sort(), [1, 2, 3]);
  assert.deepEqual((await kv.write(space, [{ op: "increment", key: "n", by: -4 }])).values, {
    n: -1,
  });
  await assert.rejects(kv.increment(space, "n", { by: NaN }), /whole number/);
});

test("many keys of any size are written, each with its own outcome", async () => {
  const other = connect(urls[1]);
  const values = new Map(Array.from({ length: 2_500 }, (_, index) => [`batch/${index}`, "é"]));
  values.set("batch/large", "x".repeat(40_000)).set("batch/blob", new Blob(["b"]));
  const versions = await other.putMany(space, values);
  const listed = await all(other.list(space, { prefix: "batch/" }));
  assert.deepEqual(new Map(listed.map((key) => [key.name, key.version])), versions);
  const puts = ["batch/1", "..", "batch/new"].map((key) => ({ key, value: "v", ifExists: false }));
  const error = await other.putMany(space, puts).catch((cause) => cause);
  assert.ok(error instanceof BatchIncomplete && error instanceof KvError);
  const codes = [...error.refused.values()].map(({ code }) => code);
  assert.deepEqual(codes, ["precondition_failed", "bad_key"]);
  assert.deepEqual([[...error.written.keys()], error.unknown.size], [["batch/new"], 0]);
  await assert.rejects(other.putMany(space, [...puts, ...puts]), /occurs twice/);
  await assert.rejects(other.putMany(space, { a: "1" }), /use Object.entries/);
  const forEver = { op: "put", key: "batch/nan", value: "v", expiresIn: NaN };
  await assert.rejects(other.putMany(space, [forEver]), BatchIncomplete);
  await assert.rejects(other.write(space, [forEver]), { applied: "no" });
  await other.deleteMany(space, [...values.keys(), { key: "batch/new", ifExists: true }]);
  assert.deepEqual(await all(other.list(space, { prefix: "batch/" })), []);
});

test("a key of a batch is sent again only if it was refused for now", async (context) => {
  const failed = (status, applied) => ({ status, error: { code: "c", message: "m", applied } });
  const stored = { version: "1" };
  const answers = [[failed(503, "no"), failed(504, "unknown"), stored], [stored]];
  const sent = [];
  context.mock.method(globalThis, "fetch", async (_, { body }) => {
    sent.push(JSON.parse(Buffer.from(body)).map(({ key }) => key));
    return Response.json({ results: answers.shift() }, { status: 207 });
  });
  const deleting = (keys) => kv.deleteMany("a".repeat(32), keys).catch((cause) => cause);
  const { written, unknown } = await deleting(["b", "a", "c"]);
  assert.deepEqual(sent, [["a", "b", "c"], ["a"]]);
  assert.deepEqual([[...written.keys()], [...unknown.keys()]], [["a", "c"], ["b"]]);
  const error = await deleting(Array.from({ length: 1_500 }, (_, index) => `${index}`));
  assert.deepEqual([error.unknown.size, error.refused.size], [1_000, 500]);
});

test("many keys and lists have their values, also large ones", async () => {
  const stored = [["many/a&b +", ""], ["many/large", "é".repeat(20_000)]];
  for (const [key, value] of stored) await kv.put(space, key, value);
  const pairs = (keys) => [...keys].map((key) => [key.name, key.value]);
  const many = await kv.getMany(space, ["many/none", ...stored.map(([key]) => key)]);
  assert.deepEqual(pairs(many.values()), stored);
  assert.deepEqual(pairs(await all(kv.list(space, { prefix: "many/", values: true }))), stored);
});

test("invalid requests are refused with a code", async () => {
  await assert.rejects(kv.delete(".", space), { code: "bad_namespace" });
  await assert.rejects(kv.delete(space, ".."), { code: "bad_key" });
  await assert.rejects(kv.get("unknown", "k"), { code: "namespace_not_found", status: 404 });
  await assert.rejects(kv.watch("unknown").next(), { code: "namespace_not_found" });
  await assert.rejects(connect(urls, { token: "kv_wrong" }).namespaces(), KvError);
  await assert.rejects(kv.put(space, "k", { a: 1 }), /use JSON.stringify/);
  assert.throws(() => connect("10.0.0.1:8787"), /invalid url/);
});

test("namespaces are created, listed and deleted", async () => {
  const made = await kv.createNamespace(`${space} a/b`);
  const isListed = async () => (await kv.namespaces()).some((listed) => listed.id === made.id);
  assert.ok(await isListed());
  await kv.deleteNamespace(made.title);
  assert.ok(!(await isListed()));
});

test("conditions guard single and atomic writes", async () => {
  const old = await kv.put(space, "c", "1", { ifExists: false });
  const ifVersion = await kv.put(space, "c", "2", { ifVersion: old, acknowledge: "all" });
  const put = { op: "put", key: "d", value: new Uint8Array([255]), metadata: 0, expiresIn: 600 };
  for (const write of [
    () => kv.put(space, "c", "x", { ifExists: false }),
    () => kv.put(space, "d", "x", { ifExists: true }),
    () => kv.delete(space, "c", { ifVersion: old }),
    () => kv.write(space, [put, { op: "delete", key: "c", ifVersion: old }]),
  ]) {
    await assert.rejects(write, { code: "precondition_failed", applied: "no" });
  }
  const { version: both } = await kv.write(space, [put, { op: "delete", key: "c", ifVersion }]);
  const { version, bytes, metadata, expiresAt } = await kv.get(space, "d");
  assert.deepEqual([version, bytes, metadata, expiresAt > 0], [both, put.value, 0, true]);
  const page = await kv.history(space, "c", { limit: 2 });
  const rest = await kv.history(space, "c", { cursor: page.cursor });
  const versions = [...page.versions, ...rest.versions].map((past) => past.version);
  assert.deepEqual([versions, rest.cursor], [[both, ifVersion, old], null]);
  assert.equal((await kv.get(space, "c", { version: old })).text(), "1");
  assert.equal(await kv.get(space, "c", { version: both }), null);
});

test("lists follow pages and group keys", async () => {
  for (const folder of "abcde") {
    const put = (_, number) => ({ op: "put", key: `2/${folder}/${number}`, value: "" });
    await kv.write(space, Array.from({ length: 201 }, put));
  }
  assert.equal((await all(kv.list(space, { prefix: "2/" }))).length, 1005);
  const page = await kv.listPage(space, { prefix: "2/", delimiter: "/", limit: 2 });
  assert.deepEqual([page.keys, page.prefixes], [[], ["2/a/", "2/b/"]]);
});

test("get waits for a change", async () => {
  const unlessVersion = await kv.put(space, "w", "1");
  assert.equal(await kv.get(space, "w", { unlessVersion }), "unchanged");
  const waiting = kv.get(space, "w", { unlessVersion, waitSeconds: 60 });
  const signal = AbortSignal.timeout(100);
  await assert.rejects(kv.get(space, "no", { waitSeconds: 60, signal }), { name: "TimeoutError" });
  await kv.put(space, "w", "2");
  assert.equal((await waiting).text(), "2");
});

test("a watch yields the state and changes, resumes and can be aborted", async () => {
  const version = await kv.put(space, "3/a", "é\u2028");
  const stop = new AbortController();
  const events = kv.watch(space, { prefix: "3/", values: true, signal: stop.signal });
  const bytes = new TextEncoder().encode("é\u2028");
  assert.deepEqual((await events.next()).value, {
    ...{ type: "put", key: "3/a", version, size: 5, value: "é\u2028", bytes },
    ...{ more: false, position: "0" },
  });
  const { type, position } = (await events.next()).value;
  assert.equal(type, "ready");
  await kv.put(space, "3/b", new Uint8Array([255]));
  const [put] = await changes(events, 1);
  assert.deepEqual([put.value, put.bytes], [undefined, new Uint8Array([255])]);
  const last = events.next();
  stop.abort();
  assert.ok((await last).done);
  for (const [options, expected] of [
    [{ after: position }, ["put", "3/b"]],
    [{ after: "0" }, ["reset", undefined]],
    [{ skipExisting: true }, ["ready", undefined]],
  ]) {
    for await (const event of kv.watch(space, { prefix: "3/", ...options })) {
      assert.deepEqual([event.type, event.key], expected);
      break;
    }
  }
});

test("a watch has all large values when it is ready, also with a URL token", async () => {
  const text = "\ufeff" + "é".repeat(150_000);
  for (const key of ["a", "deleted", "replaced"]) await kv.put(space, `6/${key}`, text);
  await kv.put(space, "6/small", "1");
  const { token } = await kv.urlToken(space, { prefix: "6/" });
  const events = connect(urls[0], { token }).watch(space, { prefix: "6/", values: true });
  const next = async () => (await events.next()).value;
  assert.equal((await next()).key, "6/small");
  await kv.delete(space, "6/deleted");
  const bytes = new Uint8Array(40_000).fill(255);
  await kv.put(space, "6/replaced", bytes);
  const [kept, deleted, replaced, ready] = [await next(), await next(), await next(), await next()];
  assert.deepEqual([kept.key, kept.value, deleted.type], ["6/a", text, "delete"]);
  assert.deepEqual([replaced.bytes, replaced.value, ready.type], [bytes, undefined, "ready"]);
  assert.equal(ready.position, replaced.position);
  for (const value of [text, "small"]) await connect(urls[0]).put(space, "6/twice", value);
  const [skipped, small] = [await next(), await next()];
  await events.return();
  assert.deepEqual([skipped.type, skipped.key, small.value], ["skipped", "6/twice", "small"]);
  for await (const event of kv.watch(space, { prefix: "6/", values: true, largeValues: false })) {
    assert.deepEqual([event.key, event.bytes], ["6/a", undefined]);
    break;
  }
});

test("a large value gets more time than the timeout", async (context) => {
  const { mock } = context.mock.method(globalThis, "setTimeout");
  const large = () => mock.calls.filter((call) => call.arguments[1] === 102_000).length;
  await kv.put(space, "large", new Uint8Array(40_000));
  assert.equal(large(), 1);
  await kv.get(space, "large");
  assert.ok(large() > 1);
});

test("a request that was not sent goes to the next node", async () => {
  const version = await connect([nowhere, urls[1]]).put(space, "f", "1");
  assert.equal(version.length, 40);
  const alone = connect(nowhere, { retrySeconds: 0 });
  await assert.rejects(alone.put(space, "f", "2"), { code: "unreachable", applied: "no" });
  await assert.rejects(alone.watch(space).next(), { code: "unreachable" });
});

test("an endless timeout does not end a request", async () => {
  const patient = connect(urls[0], { timeoutSeconds: Infinity, retrySeconds: 0 });
  assert.equal(await patient.get(space, "no", { waitSeconds: 1 }), null);
});

test("a write whose answer is lost is not repeated", async () => {
  const client = connect([losesAnswers, urls[0]]);
  const unknown = { code: "outcome_unknown", applied: "unknown" };
  await assert.rejects(client.put(space, "l", "1"), unknown);
  await kv.get(space, "l", { waitSeconds: 60 });
  await client.put(space, "l", "2"); // at the other node, or this answer would be lost too
  assert.equal((await client.history(space, "l")).versions.length, 2);
  assert.equal((await connect([losesAnswers, urls[0]]).get(space, "l")).text(), "2");
});

test("a linearizable read shows the write of another client", async (context) => {
  const [other, options] = [connect(urls[2]), { linearizable: true }];
  const { id } = await kv.createNamespace(`${space} new`);
  await kv.put(id, "k", "1");
  const { mock } = context.mock.method(globalThis, "fetch");
  assert.equal((await other.get(id, "k", options)).text(), "1");
  assert.equal((await all(other.list(id, options))).length, 1);
  assert.ok((await other.namespaces(options)).some((listed) => listed.id === id));
  const sent = mock.calls.map((call) => call.arguments[1].headers.get("KV-Consistency"));
  assert.deepEqual(new Set(sent), new Set(["linearizable"]));
});

test("a read asks for the newest own write", async (context) => {
  const version = await kv.put(space, "m", "1");
  const spy = context.mock.method(globalThis, "fetch");
  await kv.get(space, "m");
  assert.equal(spy.mock.calls[0].arguments[1].headers.get("KV-Min-Version"), version);
});

test("a group that is cut in two is delivered whole and once", async () => {
  const breaks = [];
  const onBreak = (error) => breaks.push(error);
  const events = connect([cutsGroups, urls[1]]).watch(space, { prefix: "4/", onBreak });
  await events.next();
  await kv.write(space, ["4/first", "4/middle"].map((key) => ({ op: "put", key, value: "" })));
  await kv.put(space, "4/third", "");
  const seen = (await changes(events, 3)).map((change) => `${change.key} ${change.more}`);
  await events.return();
  assert.deepEqual(seen, ["4/first true", "4/middle false", "4/third false"]);
  assert.ok(breaks[0].message.includes(cutsGroups));
});

// Answer the next requests in place of nodes, which pass each probe. Return a function that lists
// the hosts asked.
function answerWith(context, ...responses) {
  const hosts = [];
  context.mock.method(globalThis, "fetch", (url, init) => {
    if (url.endsWith("/healthz")) return Response.json({ node_id: "1" });
    hosts.push(new URL(url).host);
    return responses.shift()(init);
  });
  return () => hosts;
}

test("a value and the client have the lag of the node", async (context) => {
  const missing = { error: { code: "key_not_found", applied: "no" } };
  answerWith(
    context,
    () => new Response("v", { headers: { "KV-Version": "01", "KV-Lag": 42 } }),
    () => Response.json(missing, { status: 404, headers: { "KV-Lag": 11 } }),
  );
  const kv = connect(["http://a"]);
  assert.deepEqual([(await kv.get(space, "k")).lagSeconds, kv.lagSeconds], [42, 42]);
  assert.deepEqual([await kv.get(space, "k"), kv.lagSeconds], [null, 11]);
});

test("a write is repeated only with proof that it was not applied", async (context) => {
  const error = (status, applied) => () => Response.json({ error: { applied } }, { status });
  const page = () => new Response("<html>", { status: 502, waitSeconds: 10 });
  const asked = answerWith(context, error(503, "no"), error(504, "unknown"), page);
  const client = connect(["http://a", "http://b"]);
  const put = () => client.put(space, "k", "");
  await assert.rejects(put(), { applied: "unknown", status: 504, waitSeconds: 0 });
  await assert.rejects(put(), { applied: "unknown", status: 502, waitSeconds: 10 });
  assert.deepEqual(asked(), ["a", "b", "a"]);
});

test("the refusal of a proxy fails a read, and leaves a write unknown", async (context) => {
  const page = () => new Response("<html>", { status: 403 });
  answerWith(context, page, page);
  const client = connect(["http://a"]);
  const refused = { code: "bad_response", status: 403, applied: "no", message: /<html>/ };
  await assert.rejects(client.get(space, "k"), refused);
  await assert.rejects(client.put(space, "k", ""), { applied: "unknown", status: 403 });
});

test("a request that an edge cannot serve goes to each other node once", async (context) => {
  const error = { code: "member_required", applied: "no" };
  const misdirected = () => Response.json({ error }, { status: 421 });
  const done = () => Response.json({ version: "1" }, { headers: { "KV-Version": "1" } });
  const asked = answerWith(context, misdirected, done, misdirected, misdirected);
  const client = connect(["http://a", "http://b"]);
  await client.put(space, "k", "");
  await assert.rejects(client.put(space, "k", ""), { code: "member_required", status: 421 });
  assert.deepEqual(asked(), ["a", "b", "a", "b"]);
});

test("a redirect is not followed, and does not prove that a write was refused", async (context) => {
  const server = createServer((request, response) => {
    response.writeHead(307, { Location: urls[0] + request.url }).end();
  });
  context.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const client = connect(`http://127.0.0.1:${server.address().port}`);
  await assert.rejects(client.put(space, "redirected", "1"), { applied: "unknown", status: 307 });
  await assert.rejects(client.get(space, "redirected"), { message: /redirect/ });
  assert.equal(await kv.get(space, "redirected"), null);
});

test("a write goes to the next node if a machine is unreachable", async (context) => {
  const fails = (syscall) => () => {
    throw new TypeError("fetch failed", { cause: { code: "EHOSTUNREACH", syscall } });
  };
  const asked = answerWith(context, fails("connect"), fails("read"));
  const client = connect(["http://a", "http://b"]);
  await assert.rejects(client.put(space, "k", ""), { applied: "unknown" });
  assert.deepEqual(asked(), ["a", "b"]);
});

test("a watch leaves a node that lags or is silent", async (context) => {
  const open = (text) => (init) => {
    const start = (stream) => {
      stream.enqueue(new TextEncoder().encode(text));
      init.signal.addEventListener("abort", () => stream.error(init.signal.reason));
    };
    return new Response(new ReadableStream({ start }));
  };
  const lag = open('event: heartbeat\ndata: {"lag_s":10}\n\n');
  const asked = answerWith(context, lag, open(""), open("event: ready\ndata: {}\n\n"));
  const wait = setTimeout;
  const hurry = (work, ms, ...rest) => wait(work, ms === 25_000 ? 100 : ms, ...rest);
  context.mock.method(globalThis, "setTimeout", hurry);
  const breaks = [];
  const onBreak = (error) => breaks.push(error.message);
  const events = connect(["http://a", "http://b", "http://c"]).watch(space, { onBreak });
  assert.equal((await events.next()).value.type, "ready");
  await events.return();
  assert.deepEqual(asked(), ["a", "b", "c"]);
  assert.deepEqual(breaks, ["http://a lags by 10 s", "no answer from http://b: silent for 25 s"]);
});

test("the page of another server is neither a value nor a missing key", async (context) => {
  const missing = () => Response.json({ error: { code: "not_found" } }, { status: 404 });
  answerWith(context, () => new Response("<html>"), missing);
  const client = connect("http://a", { retrySeconds: 0 });
  await assert.rejects(client.get(space, "k"), { code: "bad_response", status: 200 });
  await assert.rejects(client.get(space, "k"), { code: "bad_response", retryable: true });
});

test("the page of another server acknowledges no write", async (context) => {
  answerWith(context, () => new Response("<html>"));
  const client = connect("http://a", { retrySeconds: 0 });
  await assert.rejects(client.put(space, "k", "v"), { applied: "unknown" });
});

test("only a pause ends a slow download", async (context) => {
  const withPauses = (pauseMs) => (init) => {
    let left = 10;
    const pull = async (body) => {
      await new Promise((resolve) => setTimeout(resolve, pauseMs));
      init.signal.throwIfAborted();
      left-- ? body.enqueue(new Uint8Array([left])) : body.close();
    };
    const headers = { "KV-Version": "1".repeat(40) };
    return new Response(new ReadableStream({ pull }, { highWaterMark: 0 }), { headers });
  };
  answerWith(context, withPauses(50), withPauses(600));
  const client = connect("http://a", { timeoutSeconds: 0.3, retrySeconds: 0 });
  assert.equal((await client.get(space, "k")).bytes.join(""), "9876543210");
  await assert.rejects(client.get(space, "k"), /silent for/);
});

test("a token function that never returns holds up no call", async () => {
  const token = () => new Promise(() => {});
  const hasty = connect(urls[0], { token, timeoutSeconds: 0.01 });
  await assert.rejects(hasty.put(space, "k", ""), /token function did not return/);
  const patient = connect(urls[0], { token, timeoutSeconds: Infinity });
  const stop = new AbortController();
  setTimeout(() => stop.abort(), 10);
  await assert.rejects(patient.get(space, "k", { signal: stop.signal }), { name: "AbortError" });
});

test("a watch that has begun outlives a failure of its token function", async () => {
  let calls = 0;
  const offline = async () => (++calls === 2 ? (await fetch(nowhere)).text() : token);
  const events = connect([cutsGroups, urls[1]], { token: offline }).watch(space, { prefix: "5/" });
  await events.next();
  await kv.put(space, "5/4/middle", ""); // the proxy cuts the connection at this key
  assert.equal((await changes(events, 1))[0].key, "5/4/middle");
  await events.return();
  const never = connect(urls[0], { token: () => fetch(nowhere), retrySeconds: 0 });
  await assert.rejects(never.watch(space).next(), { code: "no_token" });
});

test("a mirror calls back with whole writes, and outlives a failed callback", async (context) => {
  const { mock } = context.mock.method(console, "error", () => {});
  const headers = { "content-type": "text/plain" };
  await kv.put(space, "m/old", "1", { metadata: ["é"], headers, expiresIn: 600 });
  const mirror = await connect([nowhere, urls[0]], { retrySeconds: 0 }).mirror(space, "m/");
  context.after(() => mirror.close());
  assert.deepEqual(mirror.get("m/old"), await kv.get(space, "m/old"));
  mirror.onChange(() => assert.fail());
  const changed = new Promise((resolve) => mirror.onChange(resolve));
  await kv.write(space, [{ op: "delete", key: "m/old" }, { op: "put", key: "m/new", value: "2" }]);
  assert.deepEqual(await changed, new Map([["m/old", null], ["m/new", mirror.get("m/new")]]));
  assert.deepEqual([mirror.get("m/new").json(), mirror.size, mock.callCount()], [2, 1, 1]);
  await assert.rejects(kv.mirror(space, "m/", { bytesMax: 400 }), { code: "mirror_too_large" });
  await assert.rejects(kv.mirror("unknown"), { code: "namespace_not_found" });
  await assert.rejects(connect(nowhere, { retrySeconds: 0 }).mirror(space), { retryable: true });
});

test("a mirror that is cut off ages, and its keys expire", async (context) => {
  let seconds = 1_000;
  context.mock.method(Date, "now", () => seconds * 1000);
  const put = JSON.stringify({ key: "k", version: "1", value: "v", expires_at: 1_060 });
  const events = `event: put\ndata: ${put}\n\nevent: ready\ndata: {}\n\n`;
  answerWith(context, () => new Response(events, { headers: { "KV-Lag": 30 } }));
  const mirror = await kv.mirror(space);
  context.after(() => mirror.close());
  assert.deepEqual([mirror.has("k"), mirror.ageSeconds], [true, 30]);
  seconds += 60;
  assert.deepEqual([mirror.has("k"), mirror.size, mirror.ageSeconds], [false, 0, 90]);
  assert.deepEqual([...(await new Promise((done) => mirror.onChange(done)))], [["k", null]]);
  assert.equal(mirror.error.code, "unreachable");
});

test("the types declare the methods that exist", () => {
  const types = readFileSync(new URL("../../kvp2p/client/js/kvp2p.d.ts", import.meta.url), "utf8");
  const declared = types.split("export class Client")[1].match(/(?<=^ {2})\w+(?=\()/gm);
  assert.deepEqual(new Set(declared), new Set(Object.getOwnPropertyNames(Client.prototype)));
});

test("a token file is read again, and a watch continues with its new token", async () => {
  const tokenFile = `${scratch}/token`;
  const tokens = (path, method, body) => {
    const headers = { Authorization: `Bearer ${token}` };
    return fetch(`${urls[0]}/admin/v1/tokens${path}`, { method, headers, body });
  };
  const rotate = async () => {
    const wanted = JSON.stringify({ name: "file", permissions: ["read", "write"] });
    const made = await (await tokens("", "POST", wanted)).json();
    writeFileSync(tokenFile, `${made.token}\n`);
    return async () => assert.equal((await tokens(`/${made.id}`, "DELETE")).status, 204);
  };
  const revokeFirst = await rotate();
  const own = connect(urls[0], { token: undefined, tokenFile });
  const events = own.watch(space, { prefix: "rotated/" });
  assert.equal((await events.next()).value.type, "ready");
  const revokeSecond = await rotate();
  await revokeFirst();
  await own.put(space, "rotated/1", "");
  assert.equal((await changes(events, 1))[0].key, "rotated/1");

  writeFileSync(tokenFile, `kv_${"unknown".repeat(7)}`);
  await new Promise((resolve) => setTimeout(resolve, 1_100)); // the file is read once a second
  assert.ok(await own.get(space, "rotated/1"));
  await revokeSecond();
  await kv.put(space, "rotated/2", "");
  const next = changes(events, 1);
  await rotate();
  assert.equal((await next)[0].key, "rotated/2");
  await events.return();
  writeFileSync(tokenFile, `kv_${"unknown".repeat(7)}\n${token}\n`);
  assert.ok(await connect(urls[0], { token: undefined, tokenFile }).get(space, "rotated/2"));
  writeFileSync(tokenFile, "kv_half");
  assert.throws(() => connect(urls[0], { token: undefined, tokenFile }), /must contain one token/);
});

test("fields, events and files of a later release are ignored", async (context) => {
  const later = connect(laterNode);
  await later.putMany(space, [["later/0", "1"]]);
  await later.put(space, "a", "kept");
  const listed = await all(later.list(space, { prefix: "later/", values: true }));
  assert.deepEqual([listed.length, listed[0].value], [1, "1"]);
  const events = later.watch(space, { prefix: "later/", skipExisting: true });
  assert.equal((await events.next()).value.type, "ready");
  await later.write(space, ["later/1", "later/2"].map((key) => ({ op: "put", key, value: "" })));
  const group = (await changes(events, 2)).map(({ type, key, more }) => [type, key, more]);
  assert.deepEqual(group, [["put", "later/1", true], ["put", "later/2", false]]);
  await events.return();

  const file = `${scratch}/mirror`;
  const mirror = await later.mirror(space, "a", { file });
  await mirror.close();
  assert.equal(mirror.get("a").text(), "kept");
  writeFileSync(file, JSON.stringify({ ...JSON.parse(readFileSync(file)), format: 2 }));
  const { mock } = context.mock.method(console, "warn", () => {});
  await assert.rejects(connect(nowhere, { retrySeconds: 0 }).mirror(space, "a", { file }));
  assert.match(mock.calls[0].arguments[0], /it has format 2, and this client reads format 1/);
  for (const foreign of ['{"name": "mine"}', '{"format": "A4"}', "null", "PORT=80"]) {
    writeFileSync(file, foreign);
    await assert.rejects(later.mirror(space, "a", { file }), /not the file of a mirror/);
  }
});
