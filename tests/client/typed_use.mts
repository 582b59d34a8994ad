// A program that only the type checker reads: right uses must pass, and wrong ones must not.

import { BatchIncomplete, Client, KvError, type Mirror, type Value } from "kvp2p";

const kv = new Client({ url: ["http://n1:8787"], token: async () => "kvu_" });
const found: Value | null = await kv.get("n", "k", { waitSeconds: 1 });
const version: string = await kv.put("n", "k", new Blob([]), { expiresAt: found?.expiresAt });
await kv.write("n", [{ op: "put", key: "k", value: new Uint8Array(1), ifVersion: version }]);
for await (const event of kv.watch("n", { signal: AbortSignal.timeout(1) })) {
  if (event.type === "put") event.value?.toUpperCase();
  // @ts-expect-error: `ready` has no key
  event.key;
}
await kv.delete("n", "k").catch((error) => error instanceof KvError && error.applied);
await kv.putMany("n", new Map([["k", "v"]]));
await kv.putMany("n", [{ key: "k", value: "v", ifExists: false }]);
await kv.deleteMany("n", ["k"]).catch((error) => error instanceof BatchIncomplete && error.refused);
await kv.wait("n", version, { site: "b*", onProgress: ({ missing }) => missing[0]?.silentMs });
const sale = await kv.queue("n", [{ op: "increment", key: "k" }], { copies: 2 });
for await (const { idempotencyKey } of kv.queuedWrites("n", { states: ["applied"] })) {
  await kv.increment("n", "k", { idempotencyKey });
}
if ("id" in sale) await kv.write("n", (await kv.queuedWrite(sale.id)).operations);
const mirror: Mirror = await kv.mirror("n", "flags/", { file: "flags.json" });
mirror.onChange((changes) => changes.get("k")?.json());
for (const [key, value] of mirror) key.concat(value.text());

// @ts-expect-error: the key may be missing
mirror.get("k").text();
// @ts-expect-error: the result may be "unchanged"
(await kv.get("n", "k", { unlessVersion: version }))?.text();
// @ts-expect-error: an object is not a value
await kv.put("n", "k", { a: 1 });
// @ts-expect-error: a put needs a value
await kv.write("n", [{ op: "put", key: "k" }]);
// @ts-expect-error: a queued write has no version
sale.version;
