// Queued writes of kvp2p.js. test_queued_writes.py runs the nodes.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "../../kvp2p/client/js/kvp2p.js";

const { member, first, second, loses, failing, nowhere } = JSON.parse(process.env.NODES);
const client = (...url) => new Client({ url, token: process.env.KVP2P_TOKEN, retrySeconds: 0 });
const increment = (kv, key) => kv.queue("menu", [{ op: "increment", key }]);

async function settled(kv, { id }) {
  for (let attempt = 0; attempt < 3_000; attempt++) {
    const write = await kv.queuedWrite(id);
    if (write.state !== "waiting") return write;
    await sleep(20);
  }
  assert.fail("the write still waits");
}

test("queued writes stay at an edge that fails other calls", async () => {
  const kv = client(failing, member);
  assert.equal(await kv.get("menu", "absent"), null);
  const { minVersion } = await settled(kv, await increment(kv, "js-stays"));
  assert.match(minVersion, /^[0-9a-f]{40}$/);
  assert.deepEqual((await increment(client(member), "js-stays")).values, { "js-stays": 2 });
});

test("a write without an answer is queued again, and counts once", async () => {
  for (const kv of [client(loses, second), client(first)]) {
    const { id, edge } = await increment(kv, "js-once");
    await settled(client(edge === "first" ? first : second), { id });
  }
  assert.equal((await client(member).get("menu", "js-once")).text(), "2");
});

test("copies at two edges are listed once", async () => {
  const kv = client(first, member, second);
  const sale = await kv.queue("menu", [{ op: "increment", key: "js-copied" }], { copies: 2 });
  const keys = [];
  for await (const { operations } of kv.queuedWrites("menu", { prefix: "js-copied" })) {
    keys.push(operations[0].key);
  }
  assert.deepEqual([sale.copies, keys], [2, ["js-copied"]]);
});

test("a write is found at the edge that has it", async () => {
  const kv = client(first, second, member);
  const ids = [];
  for (const size of [140_000, 140_000, 1]) {
    const put = { op: "put", key: "absent", value: new Uint8Array(size).fill(255), ifExists: true };
    const write = await settled(kv, await client(second).queue("menu", [put]));
    assert.deepEqual([write.state, write.operations], ["rejected", [put]]);
    ids.push(write.id);
  }
  const pages = [];
  for await (const { writes } of client(member, second).outbox({ state: "rejected" })) {
    pages.push(writes.map(({ id }) => id));
  }
  assert.deepEqual(pages, [ids.slice(0, 2), ids.slice(2)]);
  await assert.rejects(client(nowhere, first).queuedWrite(ids[0]), { retryable: true });
  const again = await settled(kv, await kv.retryQueued(ids.pop()));
  for (const id of [...ids, again.id]) await kv.dropQueued(id);
  await assert.rejects(kv.queuedWrite(again.id), { code: "write_not_found" });
});

// `fetch` itself repeats a request after 421, so a replacement of it would not show this.
test("a write that an edge refuses with 421 goes to the next node", async () => {
  const writes = [
    (kv) => kv.put("secrets", "js-text", "1"),
    (kv) => kv.put("secrets", "js-large", new Blob([new Uint8Array(3_000_000)])),
    (kv) => kv.increment("secrets", "js-counter"),
    (kv) => kv.queue("secrets", [{ op: "increment", key: "js-counter" }]),
  ];
  for (const write of writes) {
    await assert.rejects(write(client(first)), { status: 421, applied: "no" });
    await write(client(first, member));
  }
  assert.equal((await client(member).get("secrets", "js-counter")).text(), "2");
});
