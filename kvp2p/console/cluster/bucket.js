// `kvp2p bucket status`, and the cache of each member.

import { el } from "../dom.js";
import { count, dateTime, duration, number, size } from "../format.js";
import { badge, facts, heading, note, table } from "../widgets.js";

const LEGEND =
  "Reads of values that are in the bucket, since the start of each node. A hit comes from the " +
  "node's disk. A miss waits for the bucket. A failed read has got 503.";

// Return the contents of the section. There are none without a bucket.
export function bucketSection(members) {
  const answered = members.filter((one) => one.status?.bucket);
  if (answered.length === 0) return [];
  const { bucket } = (answered.find((one) => one.status.leader) ?? answered[0]).status;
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
  return namespaces.some((one) => one.is_moving) ? badge("moving values", "accent") : "in use";
}

function cacheTable(caches) {
  const ratio = ({ hits, misses }) =>
    hits + misses > 0 ? `${Math.floor((100 * hits) / (hits + misses))} %` : "-";
  const withSize = (amount, bytes) => [number(amount), el("span.note", {}, ` (${size(bytes)})`)];
  return table("Caches", caches, {
    Node: ({ name }) => el("strong", {}, name),
    "Hit ratio": ratio,
    Hits: (one) => withSize(one.hits, one.hit_bytes),
    Misses: (one) => withSize(one.misses, one.miss_bytes),
    "Failed reads": (one) => number(one.failed_reads),
    Cached: (one) => `${size(one.bytes)} of ${size(one.limit_bytes)}`,
  });
}
