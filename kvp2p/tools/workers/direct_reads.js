// Lets `get` and `getWithMetadata` skip `failover.js` while the node on this machine is well,
// because a call to that Worker takes as long as the read itself. This module runs beside the
// application, and has no token. It returns workerd's own binding, with these two methods replaced.
//
// Keeps true: a key that the application has written is read directly only after the node has
// answered a later read, which has asked for the version of that write.

const { clearTimeout, setTimeout } = globalThis; // frameworks replace them
const { now } = Date;

// Guesses.
const LEASE_MS = 1_000; // after a read through CHECKED has begun, direct reads follow for this long
const WRITTEN_MS = 10_000; // more than LEASE_MS, for an address with several nodes behind it
const SILENT_MS = 1_000;

// For all bindings, because two may have one namespace. The keys are in the order of their times.
const writtenAt = new Map();

// KV passes `failover.js`. So does CHECKED, which fails unless the first node is the best one.
// A linearizable binding has only KV. Its writes still count for the other bindings.
export default function withDirectReads({ KV, CHECKED, DIRECT }) {
  let checkedAt = -Infinity;
  let leasedAt = -Infinity;

  const reading = (name, withFailover) =>
    async function (key, options) {
      if (DIRECT && typeof key === "string" && !isWithin(WRITTEN_MS, writtenAt.get(key))) {
        try {
          if (isWithin(LEASE_MS, leasedAt)) {
            const found = await unlessSilent(DIRECT.getWithMetadata(key, options));
            // Only a node sends this. The 404 of a proxy must not look like a missing key.
            if (found.cacheStatus) return name === "get" ? found.value : found;
            leasedAt = -Infinity;
          } else if (!isWithin(LEASE_MS, checkedAt)) {
            // Other reads do not wait for this check. They take the usual way meanwhile.
            const began = (checkedAt = now());
            const result = await CHECKED[name](key, options);
            leasedAt = began;
            return result;
          }
        } catch {
          leasedAt = -Infinity; // the same error follows if the node was not its cause
        }
      }
      return withFailover(key, options);
    };

  const writing = (_name, withFailover) =>
    async function (key, ...rest) {
      try {
        return await withFailover(key, ...rest);
      } finally {
        noteWrite(String(key));
      }
    };

  const wrappers = { get: reading, getWithMetadata: reading, put: writing, delete: writing };
  for (const [name, wrap] of Object.entries(wrappers)) {
    const value = wrap(name, KV[name].bind(KV));
    Object.defineProperty(KV, name, { value, writable: true, configurable: true });
  }
  return KV;
}

function noteWrite(key) {
  writtenAt.delete(key);
  writtenAt.set(key, now());
  for (const [old, at] of writtenAt) {
    if (isWithin(WRITTEN_MS, at)) break;
    writtenAt.delete(old);
  }
}

function isWithin(ms, moment) {
  return Math.abs(now() - moment) < ms; // the clock may be set back
}

function unlessSilent(read) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(reject, SILENT_MS);
    read.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
