// `kvp2p bucket status`, and the cache of each member.

import { el } from "../dom.js";
import { count, dateTime, duration, number, size } from "../format.js";
import { badge, facts, heading, note, table } from "../widgets.js";

const LEGEND =
  "Reads of values that are in the bucket, since the start of each node. A hit comes from the " +
  "node's disk. A miss waits for the bucket. A failed read has got 503.";

// Return the contents of the section. There are none without a bucket.
export function bucketSection(members) {
  const answered = members.filter((member) => member.status?.bucket);
  if (answered.length === 0) return [];
  const { bucket } = (answered.find((member) => member.status.leader) ?? answered[0]).status;
  const objects = (amount, bytes) =>
    bucket.swept_ms > 0 && `${count(amount, "object")}, ${size(bytes)}`;
  return [
    heading(2, "Bucket"),
    facts({
      URL: el("span.mono.breaks", {}, bucket.url),
      State: stateOf(bucket),
      "Last sweep": bucket.swept_ms ? dateTime(bucket.swept_ms) : "none yet",
      "It has found": objects(bucket.objects, bucket.stored_bytes),
      "Of these, unused": objects(bucket.unused_objects, bucket.unused_bytes),
      "Unused objects stay": duration(bucket.keep_s * 1000),
    }),
    heading(2, "Caches"),
    cacheTable(answered.map(({ name, status }) => ({ name, ...status.cache }))),
    note(LEGEND),
  ];
}

function stateOf({ problem, is_copying: isCopying, namespaces }) {
  if (problem) return badge("stuck", "bad");
  if (isCopying) return badge("copying inherited objects", "warn");
  const isMoving = namespaces.some((namespace) => namespace.is_moving);
  return isMoving ? badge("moving values", "accent") : "in use";
}

function cacheTable(caches) {
  const ratio = ({ hits, misses }) =>
    hits + misses > 0 ? `${Math.floor((100 * hits) / (hits + misses))} %` : "-";
  const withSize = (amount, bytes) => [number(amount), el("span.note", {}, ` (${size(bytes)})`)];
  return table("Caches", caches, {
    Node: ({ name }) => el("strong", {}, name),
    "Hit ratio": ratio,
    Hits: (cache) => withSize(cache.hits, cache.hit_bytes),
    Misses: (cache) => withSize(cache.misses, cache.miss_bytes),
    "Failed reads": (cache) => number(cache.failed_reads),
    Cached: (cache) => `${size(cache.bytes)} of ${size(cache.limit_bytes)}`,
  });
}
