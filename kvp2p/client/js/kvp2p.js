// The client of kvp2p for browsers and Node.js. kvp2p.d.ts describes each call.
//
// Keeps true: this module sends a write again only with proof that it was not applied, or with its
// idempotency key [I10].
// A read shows the earlier writes of the same client, also at another node, unless a recovery of
// the cluster has dropped them.
// A watch yields the events of an atomic write only when all of them have arrived.
// A mirror shows only committed states of the cluster.

const SILENCE_MS_MAX = 25_000; // nodes send a heartbeat every 10 s
const PAUSE_MS_MIN = 100;
const PAUSE_MS_MAX = 2_000;
const SETTLE_SECONDS = 10; // twice the deadline of a write; a node adds 1 s for each MiB
const LINE_SECONDS_MAX = 55; // an edge adds 1 s for each 3 000 bytes, up to this
const GET_MANY_ATTEMPTS = 5; // guess: large values seldom change
const TITLE_WAIT_MS = 10_000; // as long as a node lets a watch wait for its title
const WAIT_STEP_SECONDS = 1; // each request of a wait brings its progress
const INCOMPLETE = "0"; // the position of a watch until all existing keys are sent
// For `putMany` and `deleteMany`; many_writes.py has the reasons.
const BATCH_KEYS_MAX = 1_000;
const BATCH_BYTES = 256 * 1024;
const BATCH_VALUE_BYTES_MAX = 32 * 1024;
// For idempotency keys; idempotency.py, failover.py and calls.py have the reasons.
const REPEAT_MS_MAX = 300_000;
const WITHOUT_KEY_MS = 10_000;
const COPY_TIMEOUT_MS = 5_000;
const OWN_KEY_VALUE_BYTES_MAX = 16 * 1024;
const SHARE_FULL = "too_many_idempotency_keys";
const OTHER_NAMESPACE = "other_namespace";
const MADE_KEY = /^[0-9a-f]{32}@ns:([0-9a-f]{32})$/;
const REMEMBERED = ["precondition_failed", "not_a_counter"];
const JUDGED = [...REMEMBERED, "idempotency_key_reused"];
const STATES = ["applied", "waiting", "unknown", "rejected"];
// For several addresses; addresses.py has the reasons.
const KNOWN_MS = 30_000;
const UNANSWERED_MS = 1_000;
const SILENT_MS = 1_500;
const ALTERNATIVES_MS = 250;
const PROBE_TIMEOUT_MS = 3_000;
const PROBE_EVERY_MS = 5_000;
const AVOID_MS_MIN = 5_000;
const AVOID_MS_MAX = 60_000;
const PROBE_DELAY_MS = 1_000; // a fetch keeps Node.js running, so a short script must end before it
const [CURRENT, LAGGING, UNKNOWN, FAILED, SILENT] = [0, 1, 2, 3, 4];
const WRITTEN_NAMES_MAX = 2_048;
// For plain HTTP; plain_http.py has the reasons.
const PLAIN_ALLOWED_MS = 5_000;
const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])$/;
// For a token file; tokens/sources.py has the reasons.
const ARRIVAL_MS = 10_000;
const LOOK_EVERY_MS = 1_000;
const WHOLE_TOKEN = /^kv[a-z]{0,16}_[!-~]{43,}$/;
// For mirrors; mirror.py has the reasons.
const MIRROR_BYTES_MAX = 64 * 2 ** 20;
const KEY_OVERHEAD_BYTES = 400;
const FILE_AFTER_MS = 2_000;
const REFUSED_PAUSE_MS = 30_000;
const SAVE_AGE_SECONDS = 600;
const FILE_FORMAT = 1;
const EVENTS = /^(put|delete|expired|skipped|ready|reset|caught_up)$/; // that a watch yields
const CATCHING_UP = "the node is catching up";
const NOT_READY = "the node has not sent all keys; it may be catching up"; // if it names no reason
const VALUE_HEADERS = /^(content-type|content-encoding|cache-control)$/i;
const USERS_FIELDS = new Set(["metadata", "values"]); // the user has chosen the names inside them
// Node.js reports these causes before it has sent a byte. Browsers report no cause.
const NOT_SENT =
  /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT)$|CERT|^UNABLE_TO_VERIFY/;

export class KvError extends Error {
  constructor(code, message, details = {}) {
    super(message, { cause: details.cause });
    this.name = "KvError";
    this.code = code;
    this.status = details.status ?? 0;
    this.applied = details.applied ?? "no";
    this.retryable = details.retryable ?? false;
    this.retryAfterSeconds = details.retryAfterSeconds ?? 0;
    this.waitSeconds = details.waitSeconds ?? 0;
    this.idempotencyKey = details.idempotencyKey ?? null;
  }
}

export class BatchIncomplete extends KvError {
  constructor(outcomes) {
    const select = (applied) => new Map([...outcomes].filter(([, end]) => end.applied === applied));
    const [written, refused, unknown] = [undefined, "no", "unknown"].map(select);
    const [[key, cause]] = unknown.size ? unknown : refused;
    const counts = `${written.size} written, ${refused.size} refused, ${unknown.size} unknown`;
    const message = `${counts}. The key ${JSON.stringify(key)}: ${cause.message}`;
    super("batch_incomplete", message, { applied: "unknown", cause });
    Object.assign(this, { name: "BatchIncomplete", written, refused, unknown });
  }
}

export class NotArrived extends KvError {
  constructor(arrival) {
    const [{ name, message }] = arrival.missing;
    const missing = arrival.missingMembers + arrival.missingEdges;
    const counts = `${missing} of ${arrival.members + arrival.edges} nodes are missing`;
    super("not_arrived", `${counts}, such as ${name}: ${message}`, { retryable: true });
    Object.assign(this, { name: "NotArrived", arrival });
  }
}

export class Value {
  constructor(bytes, headers) {
    this.bytes = bytes;
    this.version = headers.get("KV-Version");
    this.metadataText = headers.get("KV-Metadata");
    this.metadata = JSON.parse(this.metadataText ?? "null");
    this.headers = JSON.parse(headers.get("KV-Headers") ?? "{}");
    this.expiresAt = Number(headers.get("KV-Expires-At")) || null;
    this.lagSeconds = lagOf(headers);
  }

  text() {
    return decodeText(this.bytes);
  }

  json() {
    return JSON.parse(this.text());
  }
}

function lagOf(headers) {
  return Number(headers.get("KV-Lag")) || 0;
}

// The newest version that a client has written to each namespace; own_writes.py has the rules.
class OwnWrites {
  newest = "";
  #forAll = "";
  #byName = new Map(); // in the order of their last writes

  versionFor(namespace) {
    const asId = this.#byName.get(namespace?.toLowerCase()); // it may be in upper case
    return later(later(this.#forAll, asId), this.#byName.get(namespace));
  }

  note(version, names, isLast) {
    if (isLast && version < this.newest) {
      this.newest = version;
      this.#replace((old) => old > version, version);
    }
    this.newest = later(this.newest, version);
    if (!names) this.#forAll = later(this.#forAll, version);
    for (const name of names ? names.split(" ").map(decodeURIComponent) : []) {
      const old = this.#byName.get(name);
      this.#byName.delete(name);
      this.#byName.set(name, later(version, old));
    }
    for (const [name, old] of this.#byName) {
      if (this.#byName.size <= WRITTEN_NAMES_MAX) break;
      this.#forAll = later(this.#forAll, old);
      this.#byName.delete(name);
    }
  }

  forget(lost) {
    if (this.#forAll !== lost && ![...this.#byName.values()].includes(lost)) return;
    this.#replace((old) => old === lost, "");
    console.warn(`a recovery of the cluster has dropped the write ${lost}`);
  }

  #replace(isLost, version) {
    if (isLost(this.#forAll)) this.#forAll = version;
    for (const [name, old] of this.#byName) if (isLost(old)) this.#byName.set(name, version);
  }
}

function later(version, other = "") {
  return version > other ? version : other;
}

// One write with the caller's idempotency key, or a new one. The same rules as in idempotency.py.
class KeyedWrite {
  node; // of the present attempt
  isSentWithKey = true; // in that attempt
  namespaceId; // that the title must name
  #text;
  #hasIdInKey;
  #isCallers;
  #checksOnlyVersions;
  #unknown = [];
  #began;

  constructor(namespace, key, conditions, { isQueued = false } = {}) {
    if (key != null && !(typeof key === "string" && /^[!-~]{1,128}$/.test(key))) {
      const rule = "it must have 1 to 128 printable ASCII characters, and no space. Use a UUID";
      throw new TypeError(`invalid idempotency key ${JSON.stringify(key)}; ${rule}`);
    }
    // A page without HTTPS lacks `randomUUID`.
    const hex = (byte) => byte.toString(16).padStart(2, "0");
    this.#text = key ?? Array.from(crypto.getRandomValues(new Uint8Array(16)), hex).join("");
    this.title = /^[0-9a-f]{32}$/i.test(namespace) ? "" : namespace;
    if (this.title) this.namespaceId = MADE_KEY.exec(this.#text)?.[1];
    this.#hasIdInKey = this.namespaceId !== undefined;
    this.isQueued = isQueued;
    this.#isCallers = key != null;
    this.#checksOnlyVersions = conditions.every(({ ifExists }) => ifExists == null);
  }

  get key() {
    const isWhole = this.#isCallers || !this.namespaceId;
    return isWhole ? this.#text : `${this.#text}@ns:${this.namespaceId}`;
  }

  // Whether the present attempt needs `namespaceId` to be what the title names now.
  get followsTitle() {
    return this.title !== "" && this.isSentWithKey && !this.isUnknown && !this.#hasIdInKey;
  }

  get isUnknown() {
    return this.#unknown.length > 0;
  }

  get #needsKey() {
    return this.#isCallers || this.isQueued || this.isUnknown;
  }

  beginAttempt(node, nodeRefusesKeys) {
    this.node = node;
    const now = [performance.now(), Date.now()]; // the first may stand still while a machine sleeps
    if (!this.isUnknown) this.#began = now;
    if (Math.max(now[0] - this.#began[0], now[1] - this.#began[1]) >= REPEAT_MS_MAX) {
      throw this.#outcomeUnknown();
    }
    this.isSentWithKey = this.#needsKey || !nodeRefusesKeys;
  }

  noteUnknown(error) {
    if (!this.isSentWithKey) throw error;
    this.#unknown.push(error);
  }

  mayDropKey({ code }) {
    return code === SHARE_FULL && this.isSentWithKey && !this.#needsKey;
  }

  // Return the error of the call, whose last attempt has ended with `error`.
  errorAfter(error) {
    if (!this.isUnknown || this.#isProof(error?.code)) return error;
    const isRefusal = error?.status && error.applied === "no";
    const then = isRefusal ? `. A further attempt got ${error.code}: ${error.message}` : "";
    return this.#outcomeUnknown(then);
  }

  #isProof(code) {
    if (this.isQueued) return REMEMBERED.includes(code);
    if (code === "precondition_failed" && this.#checksOnlyVersions) return true;
    return JUDGED.includes(code) && this.#unknown.every(({ waitSeconds }) => !waitSeconds);
  }

  #outcomeUnknown(then = "") {
    const { message, status, cause } = this.#unknown.at(-1);
    const waitSeconds = Math.max(...this.#unknown.map((error) => error.waitSeconds));
    const details = { applied: "unknown", status, cause, waitSeconds, idempotencyKey: this.key };
    return new KvError("outcome_unknown", message + then, details);
  }
}

export class Client {
  lagSeconds = 0; // of the node that has answered last
  #urls;
  #token;
  #tokenFile;
  #timeoutMs;
  #retryMs;
  #addresses;
  #queuing = 0; // the index of the node for queued writes; failover.py has the reason
  #written = new OwnWrites();
  #plain;
  #ids = new Map(); // by title; a node refuses an id that is out of date
  #withoutKeyUntil = new Map(); // by node

  constructor({ url, token, tokenFile, timeoutSeconds = 30, retrySeconds = 10 } = {}) {
    this.#urls = [url].flat().map(baseUrl);
    if (this.#urls.length === 0) throw new TypeError("url is an empty list; name a node");
    if (token && tokenFile) throw new TypeError("pass only one of token and tokenFile");
    if (tokenFile) this.#tokenFile = new TokenFile(tokenFile);
    else if (!token) throw new TypeError("token is missing; pass a token, or a function for one");
    this.#addresses = new Addresses(this.#urls);
    this.#plain = new PlainAddresses(this.#urls);
    this.#token = token || "";
    this.#timeoutMs = timeoutSeconds * 1000;
    this.#retryMs = retrySeconds * 1000;
  }

  async get(namespace, key, options = {}) {
    const { version, minVersion, waitSeconds, unlessVersion, linearizable, signal } = options;
    const request = {
      path: keyPath(namespace, key),
      query: { version, raw: true }, // else fetch would decode a compressed value
      headers: { "KV-Wait": waitSeconds, "If-None-Match": quoted(unlessVersion) },
      waitMs: (waitSeconds ?? 0) * 1000,
      linearizable,
      minVersion,
    };
    try {
      const { status, headers, bytes } = await this.#send({ ...request, hasVersion: true }, signal);
      return status === 304 ? "unchanged" : new Value(bytes, headers);
    } catch (error) {
      if (error.code === "key_not_found" || error.code === "version_not_found") return null;
      throw error;
    }
  }

  async put(namespace, key, value, options = {}) {
    const headers = {
      ...valueHeaders(options),
      ...conditionHeaders(options),
      "KV-Metadata": asciiJson(options.metadata),
      "KV-Expires-In": options.expiresIn,
      "KV-Expires-At": options.expiresAt,
    };
    const body = value instanceof Blob ? value : bytesOf(value);
    const request = { method: "PUT", path: keyPath(namespace, key), headers, body };
    const isSmall = (body.size ?? body.length) <= OWN_KEY_VALUE_BYTES_MAX;
    return this.#write(request, options, keyedWriteOf(namespace, options, isSmall));
  }

  async delete(namespace, key, options = {}) {
    const headers = conditionHeaders(options);
    const request = { method: "DELETE", path: keyPath(namespace, key), headers };
    return this.#write(request, options, keyedWriteOf(namespace, options, true));
  }

  async putMany(namespace, puts, options = {}) {
    if (typeof puts === "string" || !puts?.[Symbol.iterator]) {
      throw new TypeError("puts must be a Map or an array; for an object, use Object.entries");
    }
    const operations = Array.from(puts, (put) => ({
      ...(Array.isArray(put) ? { key: put[0], value: put[1] } : put),
      op: "put",
    }));
    return this.#writeMany(namespace, operations, options);
  }

  async deleteMany(namespace, keys, options = {}) {
    if (typeof keys === "string") throw new TypeError("keys must be an array, not one string");
    const operations = Array.from(new Set(keys), (key) => ({
      ...(typeof key === "string" ? { key } : key),
      op: "delete",
    }));
    return this.#writeMany(namespace, operations, options);
  }

  // The same rules as in many_writes.py.
  async #writeMany(namespace, operations, { acknowledge, signal }) {
    const { batches, large } = splitOperations(operations);
    if (operations.length > 0 && !/^[0-9a-f]{32}$/.test(namespace)) {
      const request = { path: "/v1", query: { name: namespace }, linearizable: true };
      namespace = (await this.#json(request, signal)).namespaces[0].id;
    }
    const outcomes = new Map(operations.map(({ key }) => [key, null]));
    let stop = null; // the error of the keys that are not sent
    let unknowns = 0; // requests in a row
    const note = (keys) => {
      const ends = keys.map((key) => outcomes.get(key));
      unknowns = ends.every((end) => end.applied === "unknown") ? unknowns + 1 : 0;
      if (ends.every((end) => end.retryable) || unknowns >= this.#urls.length) {
        const message = `the key was not sent, because earlier ones failed: ${ends[0].message}`;
        stop = new KvError("not_sent", message, { retryable: true });
      }
    };
    for (const batch of batches) {
      if (stop) break;
      await this.#writeBatch(namespace, batch, outcomes, { acknowledge, signal });
      note(batch.map(({ key }) => key));
    }
    for (const { key, value, ...options } of large) {
      if (stop) break;
      const put = this.put(namespace, key, value, { ...options, acknowledge, signal });
      outcomes.set(key, await put.catch((error) => keyError(error, signal)));
      note([key]);
    }
    for (const [key, end] of outcomes) outcomes.set(key, end ?? stop);
    if ([...outcomes.values()].every((end) => typeof end === "string")) return outcomes;
    throw new BatchIncomplete(outcomes);
  }

  // Set the outcome of each key. Send the keys again that a node may accept later.
  async #writeBatch(namespace, batch, outcomes, { acknowledge, signal }) {
    const request = { method: "POST", path: namespacePath(namespace), isWrite: true };
    Object.assign(request, { query: { batch: true }, headers: { "KV-Acknowledge": acknowledge } });
    const attempt = async (node, { onProgress }) => {
      const body = bytesOf(`[${batch.map(({ json }) => json)}]`);
      const response = await this.#sendTo(node, { ...request, body }, signal);
      const ends = batchOutcomes(response, batch);
      batch.forEach(({ key }, index) => outcomes.set(key, ends[index]));
      const mayRetry = (end) => end.retryable || end.status === 421;
      batch = batch.filter((_, index) => mayRetry(ends[index]));
      const isUnknown = ends.some((end) => end.applied === "unknown");
      if (isUnknown || ends.some((end) => end.retryable)) {
        this.#addresses.noteFailure(node, { isRefusal: !isUnknown });
      }
      if (batch.length === 0) return;
      if (batch.length < ends.length) onProgress();
      throw ends.find(mayRetry);
    };
    await this.#retrying(attempt, signal).catch((cause) => {
      const error = keyError(cause, signal);
      for (const { key } of batch) {
        // A refusal of the key itself says more than that of a neighbour.
        if (error.applied === "unknown" || !outcomes.get(key)) outcomes.set(key, error);
      }
    });
  }

  async write(namespace, operations, { acknowledge, idempotencyKey, signal } = {}) {
    const body = bytesOf(JSON.stringify(operations.map(operationJson)));
    const request = { method: "POST", path: namespacePath(namespace), body, isWrite: true };
    Object.assign(request, { hasVersion: true, headers: { "KV-Acknowledge": acknowledge } });
    const keyed = new KeyedWrite(namespace, idempotencyKey, operations);
    return { values: {}, ...documentOf(await this.#repeat(keyed, request, signal)) };
  }

  async increment(namespace, key, options = {}) {
    const operation = { ...options, op: "increment", key };
    return (await this.write(namespace, [operation], options)).values[key];
  }

  async queue(namespace, operations, { idempotencyKey, copies = 1, signal } = {}) {
    if (!(copies >= 1)) throw new TypeError(`copies is ${copies}; it must be at least 1`);
    const body = bytesOf(JSON.stringify(operations.map(operationJson)));
    const request = { method: "POST", path: namespacePath(namespace), body, isWrite: true };
    Object.assign(request, { hasVersion: true, headers: { Prefer: "respond-async" } });
    const keyed = new KeyedWrite(namespace, idempotencyKey, operations, { isQueued: true });
    const response = await this.#repeat(keyed, request, signal, this.#queuing).catch((error) => {
      if (error?.applied === "unknown") this.#queuing = (keyed.node + 1) % this.#urls.length;
      throw error;
    });
    if (response.status !== 202) return { values: {}, ...documentOf(response) };
    this.#queuing = keyed.node;
    const queued = documentOf(response);
    const edges = new Set([queued.edge]); // two addresses may lead to one edge
    for (const node of this.#addresses.nodes) {
      if (node === keyed.node || edges.size >= copies) continue;
      edges.add((await this.#queueCopy(node, keyed, request, signal)) ?? queued.edge);
    }
    return { ...queued, copies: edges.size };
  }

  // Return the name of the edge that has stored the copy, or null. A member gets none.
  async #queueCopy(node, keyed, request, signal) {
    if (this.#addresses.isMember(node)) return null;
    await this.#addresses.choose([node], { signal });
    if (!this.#addresses.isAnsweringEdge(node)) return null;
    try {
      const timeoutMs = Math.min(this.#timeoutMs, COPY_TIMEOUT_MS);
      const response = await this.#sendKeyed(node, keyed, { ...request, timeoutMs }, signal);
      return response.status === 202 ? documentOf(response).edge : null;
    } catch {
      signal?.throwIfAborted();
      return null;
    }
  }

  // The same rules as in calls.py.
  async *queuedWrites(namespace, options = {}) {
    const { prefix, states = ["waiting", "applied"], onFailure, signal } = options;
    if (!Array.isArray(states) || !states.every((state) => STATES.includes(state))) {
      throw new TypeError(`states must be an array of some of ${STATES.join(", ")}`);
    }
    const query = { namespace, prefix, state: STATES.join(",") };
    const pages = [];
    let failure = new KvError("edge_required", "no address is an edge with an outbox; name one");
    for (const node of this.#addresses.nodes) {
      try {
        pages.push(...(await this.#outboxAt(node, query, signal)));
      } catch (error) {
        if (error?.code === "edge_required") continue;
        if (!onFailure || !(error instanceof KvError)) throw error;
        onFailure((failure = error));
      }
    }
    if (pages.length === 0) throw failure;
    const writes = eachOnce(pages.flatMap((page) => page.writes.map(withOperations)));
    yield* writes.filter(({ state }) => states.includes(state));
  }

  // Return all pages of one address. A member has none.
  async #outboxAt(node, query, signal) {
    if (!this.#addresses.isMember(node)) await this.#addresses.choose([node], { signal });
    if (this.#addresses.isMember(node)) return [];
    if (this.#addresses.isSilent(node)) {
      throw new KvError("unreachable", `no answer from ${this.#urls[node]}`, { retryable: true });
    }
    const pages = [];
    do {
      const request = { path: "/outbox", query: { ...query, cursor: pages.at(-1)?.cursor } };
      pages.push(documentOf(await this.#sendTo(node, request, signal)));
      requireSameEdge(pages[0], pages.at(-1));
    } while (pages.at(-1).cursor);
    return pages;
  }

  async queuedWrite(id, { signal } = {}) {
    return withOperations(documentOf(await this.#askOutbox({ path: writePath(id) }, signal)));
  }

  async *outbox({ state, signal } = {}) {
    let last = null;
    do {
      const request = { path: "/outbox", query: { state, cursor: last?.cursor } };
      const page = documentOf(await this.#askOutbox(request, signal));
      requireSameEdge(last ?? page, page);
      yield { ...page, writes: page.writes.map(withOperations) };
      last = page;
    } while (last.cursor);
  }

  async retryQueued(id, { signal } = {}) {
    const request = { method: "POST", path: `${writePath(id)}/retry`, isWrite: true };
    return documentOf(await this.#askOutbox({ ...request, hasVersion: true }, signal));
  }

  async dropQueued(id, { signal } = {}) {
    await this.#askOutbox({ method: "DELETE", path: writePath(id), isWrite: true }, signal);
  }

  // Skip the nodes that lack the outbox or the write. If all fail, prefer the error of an outbox.
  async #askOutbox(request, signal) {
    let notFound = null;
    const attempt = (node) =>
      this.#sendTo(node, request, signal).catch((error) => {
        if (error?.code === "write_not_found") notFound = error;
        throw error?.code === "edge_required" ? (notFound ?? error) : error;
      });
    return this.#retrying(attempt, signal, this.#queuing);
  }

  async getMany(namespace, keys, { linearizable, signal } = {}) {
    if (!Array.isArray(keys)) throw new TypeError("keys must be an array");
    if (keys.length === 0) return new Map();
    const request = { path: namespacePath(namespace), query: { key: keys }, linearizable };
    for (let attempt = 0; attempt < GET_MANY_ATTEMPTS; attempt++) {
      const listed = (await this.#json(request, signal)).keys.map(withBytes);
      const found = new Map();
      for (const key of listed) {
        const whole = await this.#withValue(namespace, key, signal);
        if (whole?.version !== key.version) break;
        found.set(key.name, whole);
      }
      if (found.size === listed.length) return found;
    }
    const message = "large values changed while they were read; retry";
    throw new KvError("changed_meanwhile", message, { retryable: true });
  }

  // Return a listed key with its value. For a large value, this may be a newer state, or null.
  async #withValue(namespace, key, signal) {
    if (key.bytes) return key;
    const found = await this.get(namespace, key.name, { minVersion: key.version, signal });
    if (!found) return null;
    const { bytes, version, metadata, headers, expiresAt } = found;
    const rest = { version, metadata, headers, expiresAt: expiresAt ?? undefined };
    return { name: key.name, ...rest, size: bytes.length, ...textField(bytes), bytes };
  }

  async listPage(namespace, { linearizable, signal, ...options } = {}) {
    const { prefix, delimiter, limit, cursor, values, preview } = options;
    const query = { prefix, delimiter, limit, cursor, values, preview };
    const page = await this.#json({ path: namespacePath(namespace), query, linearizable }, signal);
    const keys = page.keys.map(withBytes);
    return { keys, prefixes: page.prefixes ?? [], cursor: page.cursor ?? null };
  }

  async *list(namespace, { prefix, values, linearizable, signal } = {}) {
    let cursor = null;
    do {
      const page = await this.listPage(namespace, { prefix, cursor, values, linearizable, signal });
      for (const key of page.keys) {
        const whole = values ? await this.#withValue(namespace, key, signal) : key;
        if (whole) yield whole;
      }
      cursor = page.cursor;
    } while (cursor);
  }

  async history(namespace, key, { authors, limit, cursor, signal } = {}) {
    const query = { history: true, authors, limit, cursor };
    const page = await this.#json({ path: keyPath(namespace, key), query }, signal);
    return { versions: page.versions, cursor: page.cursor ?? null };
  }

  async listAt(namespace, at, { prefix, changed, limit, cursor, signal } = {}) {
    const query = { at: String(at), changed, prefix, limit, cursor };
    const page = await this.#json({ path: namespacePath(namespace), query }, signal);
    return { keys: page.keys, version: page.version, cursor: page.cursor ?? null };
  }

  async listDeleted(namespace, { prefix, limit, cursor, signal } = {}) {
    const query = { deleted: true, prefix, limit, cursor };
    const page = await this.#json({ path: namespacePath(namespace), query }, signal);
    return { keys: page.keys, cursor: page.cursor ?? null };
  }

  async listChanges(namespace, { prefix, authors, limit, cursor, signal } = {}) {
    const query = { changes: true, prefix, authors, limit, cursor };
    const page = await this.#json({ path: namespacePath(namespace), query }, signal);
    return { keys: page.keys, completeSinceMs: page.completeSinceMs, cursor: page.cursor ?? null };
  }

  async namespaces({ linearizable, signal } = {}) {
    const listed = [];
    let cursor;
    do {
      const page = await this.#json({ path: "/v1", query: { cursor }, linearizable }, signal);
      listed.push(...page.namespaces);
      ({ cursor } = page);
    } while (cursor);
    return listed;
  }

  async createNamespace(title, { signal } = {}) {
    const request = { method: "PUT", path: namespacePath(title), isWrite: true, mayExist: true };
    return this.#json({ ...request, hasVersion: true }, signal);
  }

  async deleteNamespace(namespace, { signal } = {}) {
    const query = { recursive: true };
    await this.#write({ method: "DELETE", path: namespacePath(namespace), query }, { signal });
  }

  async urlToken(namespace, { prefix, key, expiresIn, signal } = {}) {
    const query = { url_token: true, prefix, key, expires_in: expiresIn };
    const made = await this.#json(
      { method: "POST", path: namespacePath(namespace), query },
      signal,
    );
    return { token: made.token, expiresAt: made.expiresAt };
  }

  // The same rules as in calls.py.
  async wait(namespace, version, { site, timeoutSeconds = 60, onProgress, signal } = {}) {
    const deadline = performance.now() + timeoutSeconds * 1000;
    let arrival = null;
    for (;;) {
      const timeout = performance.now() < deadline ? WAIT_STEP_SECONDS : 0;
      const request = { path: "/wait", query: { namespace, version, site, timeout } };
      try {
        arrival = await this.#json({ ...request, waitMs: timeout * 1000 }, signal);
      } catch (error) {
        const ms = error.retryable ? pauseMs(Infinity, error) : Infinity;
        if (!arrival || performance.now() + ms >= deadline) throw error;
        await sleep(ms, signal);
        continue;
      }
      onProgress?.(arrival);
      if (arrival.complete) return arrival;
      if (performance.now() >= deadline) throw new NotArrived(arrival);
      ({ namespace, version } = arrival);
    }
  }

  async arrival(namespace, version, { site, signal } = {}) {
    return this.#json({ path: "/wait", query: { namespace, version, site } }, signal);
  }

  watch(namespace, options = {}) {
    const events = this.#events(namespace, options);
    const { values, largeValues = true } = options;
    return values && largeValues ? this.#withLargeValues(namespace, events, options) : events;
  }

  async mirror(namespace, prefix = "", { file, bytesMax = MIRROR_BYTES_MAX } = {}) {
    if (typeof prefix !== "string") throw new TypeError("the prefix must be a string");
    const watch = ({ onFailure, ...options }) => {
      const events = this.#events(namespace, { ...options, prefix, values: true });
      return this.#withLargeValues(namespace, events, { ...options, onBreak: onFailure });
    };
    const copy = file && new MirrorFile(file, namespace, prefix);
    return Mirror.start(watch, copy, bytesMax, this.#retryMs);
  }

  // Nodes leave large values out of their events. Those of the existing keys are read last: a node
  // disconnects a slow reader, and they would start again. If a key has changed since its event,
  // another event follows, and `ready` waits for it.
  async *#withLargeValues(namespace, events, options) {
    const owed = new Map(); // by key, the puts that the caller has not got
    let owesReady = false;
    for await (const event of events) {
      let due = [];
      const bare = { more: false, position: event.position };
      if (event.catchingUp) bare.catchingUp = true;
      if (event.type !== "skipped") owed.delete(event.key);
      if (event.type === "reset") {
        owed.clear();
        owesReady = false;
      }
      if (event.type === "ready") {
        owesReady = true;
        due = [...owed.values()];
      } else if (event.type === "put" && !event.bytes) {
        owed.set(event.key, event);
        if (event.position !== INCOMPLETE) due = [event];
      } else {
        yield event;
      }
      for (const put of due) {
        const bytes = await this.#largeValue(namespace, put, options);
        if (options.signal?.aborted) return;
        if (!bytes) {
          const { key, version } = put;
          options.onReplaced?.(key);
          if (put === event) yield { type: "skipped", key, version, ...bare };
          continue;
        }
        owed.delete(put.key);
        yield { ...put, ...textField(bytes), bytes };
      }
      if (owesReady && owed.size === 0 && !event.more && !options.signal?.aborted) {
        owesReady = false;
        yield { type: "ready", ...bare };
      }
    }
  }

  // Return the value of a put, or null if its key has changed. A URL token may not use `?version=`.
  async #largeValue(namespace, { key, version }, { signal, onBreak }) {
    const headers = { "If-Match": quoted(version), "KV-Min-Version": version };
    const titleDeadline = performance.now() + TITLE_WAIT_MS;
    while (!signal?.aborted) {
      try {
        const request = { path: keyPath(namespace, key), query: { raw: true }, headers };
        return (await this.#send({ ...request, hasVersion: true }, signal)).bytes;
      } catch (cause) {
        if (signal?.aborted || cause?.code === "precondition_failed") break;
        if (cause?.code === "version_lost") break; // a `reset` follows
        const error = cause instanceof KvError ? retriedIfForeign(cause) : noToken(cause);
        const waitsForTitle = isMissingNamespace(error) && performance.now() < titleDeadline;
        if (!error.retryable && !waitsForTitle && !this.#awaitsTokenFile(error)) throw error;
        onBreak?.(error);
        await sleep(pauseMs(Infinity, error), signal);
      }
    }
    return null;
  }

  async *#events(namespace, options) {
    const { prefix, values, after, skipExisting, signal, onBreak, onLag, onWaiting } = options;
    const path = namespacePath(namespace);
    const { kept } = options;
    const state = { position: after ?? null, hasEvents: false, onLag, onWaiting, kept };
    const rounds = new Rounds(this.#addresses);
    // Until the first event, the time for retries is limited, so that a wrong address is noticed.
    let deadline = performance.now() + this.#retryMs;
    while (!signal?.aborted) {
      const query = {
        watch: true,
        prefix,
        values,
        skip_existing: skipExisting,
        after: state.position,
      };
      state.hasEvents = false;
      try {
        await rounds.chooseNode(signal);
        yield* this.#watchAt(rounds, { path, query, headers: kept?.headers }, state, signal);
        deadline = Infinity;
        rounds.startAgain();
      } catch (error) {
        if (signal?.aborted) return;
        // A token function can replace a token that expired while the stream ran, or one for the
        // namespace that had the title before.
        const isOutdated = error.code === "unauthorized" || isMissingNamespace(error);
        const isRenewable = isOutdated && typeof this.#token === "function" && state.hasEvents;
        if (state.hasEvents) {
          deadline = Infinity;
          rounds.startAgain();
        }
        if (deadline === Infinity && this.#awaitsTokenFile(error)) error.retryable = true;
        const mayMove = rounds.mayMove(error);
        if (!(error instanceof KvError && (error.retryable || isRenewable || mayMove))) throw error;
        onBreak?.(error);
        const ms = isRenewable ? pauseMs(0, error) : rounds.moveOn(error);
        if (ms && performance.now() + ms >= deadline) throw error;
        if (ms) await sleep(ms, signal);
      }
    }
  }

  // Yield the events of one connection. It ends with an error that says why, unless the watch only
  // returns to an address that is well again.
  async *#watchAt(rounds, request, state, signal) {
    const { node } = rounds;
    const target = await this.#target(node, request, signal).catch((cause) => {
      throw noToken(cause);
    });
    const timer = new Timer(signal);
    let lagSeconds = 0;
    let isLeaving = false;
    try {
      await this.#plain.require(node, this.#timeoutMs, signal);
      timer.start(SILENCE_MS_MAX);
      const response = await this.#fetch(node, target, timer.signal);
      lagSeconds = lagOf(response.headers);
      if (!response.ok) throw responseError(response, await response.text(), false);
      this.#addresses.noteAnswer(node, lagSeconds);
      if (state.kept) state.kept.cluster = response.headers.get("KV-Cluster");
      state.onLag?.(lagSeconds);
      let group = [];
      let isReady = false;
      for await (const { type, id, data } of serverSentEvents(response.body, timer)) {
        if (type === "end") throw new KvError(data.code, data.message, data);
        state.hasEvents = true;
        if (EVENTS.test(type)) group.push({ ...withBytes(camelCased(data)), type });
        if (data.more) continue;
        const before = state.position;
        state.position = id ?? before;
        isReady = type === "ready" || (isReady && type !== "reset");
        const isCatchingUp = data.catching_up === true;
        if (type === "heartbeat") {
          state.onWaiting?.(data.waiting ?? (isReady ? null : NOT_READY), isCatchingUp);
        } else if (group.length) {
          state.onWaiting?.(isCatchingUp ? CATCHING_UP : null, isCatchingUp);
        }
        for (const event of group) {
          if (signal?.aborted) return;
          const more = event !== group.at(-1);
          yield { ...event, more, position: more ? before : state.position };
        }
        group = [];
        if (type !== "heartbeat") continue;
        lagSeconds = data.lag_s;
        state.onLag?.(lagSeconds);
        this.#addresses.noteAnswer(node, lagSeconds);
        isLeaving = await rounds.findsBetterNode(signal);
        if (isLeaving) break;
      }
      if (!isLeaving) throw new Error("the node closed the connection");
    } catch (cause) {
      signal?.throwIfAborted();
      const error = cause instanceof KvError ? cause : connectionError(this.#urls[node], cause);
      if (error.status || error.retryable) this.#noteError(node, error, lagSeconds);
      throw retriedIfForeign(error);
    } finally {
      timer.close();
    }
    const message = `${this.#urls[node]} lags by ${lagSeconds} s`;
    if (lagSeconds) throw new KvError("not_caught_up", message, { retryable: true });
  }

  async #write(request, { acknowledge, signal }, keyed) {
    const headers = { ...request.headers, "KV-Acknowledge": acknowledge };
    const write = { ...request, headers, isWrite: true, hasVersion: true };
    const response = await (keyed ? this.#repeat(keyed, write, signal) : this.#send(write, signal));
    return response.headers.get("KV-Version");
  }

  // Send a write with its idempotency key, also after an unknown attempt.
  async #repeat(keyed, request, signal, first) {
    let hasChangedId = false;
    const attempt = async (node, { prolong }) => {
      keyed.beginAttempt(node, performance.now() < this.#withoutKeyUntil.get(node));
      try {
        if (keyed.followsTitle) keyed.namespaceId = await this.#idOf(keyed.title, node, signal);
        return await this.#sendKeyed(node, keyed, request, signal);
      } catch (error) {
        if (!(error instanceof KvError)) throw error;
        if (error.applied === "unknown") {
          if (!keyed.isUnknown) prolong(); // this attempt may have used up the time
          keyed.noteUnknown(error);
          throw new KvError("outcome_unknown", error.message, { retryable: true });
        }
        if (error.code === OTHER_NAMESPACE && keyed.followsTitle) {
          this.#ids.delete(keyed.title);
          // The second time, two nodes behind one address disagree, or the title has moved again.
          const details = { status: error.status, retryable: true };
          if (hasChangedId) throw new KvError("title_changed", error.message, details);
          hasChangedId = true;
          return attempt(node, { prolong });
        }
        if (!keyed.mayDropKey(error)) throw error;
        this.#withoutKeyUntil.set(node, performance.now() + WITHOUT_KEY_MS);
        return attempt(node, { prolong });
      }
    };
    return this.#retrying(attempt, signal, first).catch((error) => {
      signal?.throwIfAborted();
      throw keyed.errorAfter(error);
    });
  }

  // This needs no leader: the leader checks the title of a write again.
  async #idOf(title, node, signal) {
    if (this.#ids.has(title)) return this.#ids.get(title);
    const request = { path: "/v1", query: { name: title }, ignoresOwnWrites: true };
    const { status, bytes } = await this.#sendTo(node, request, signal);
    const id = jsonIn(decodeText(bytes))?.namespaces?.[0]?.id;
    if (typeof id !== "string") {
      const message = `${this.#urls[node]} answered ${status}, but not like a kvp2p node`;
      const details = { status, retryable: true };
      throw this.#noteError(node, new KvError("bad_response", message, details));
    }
    if (this.#ids.size >= WRITTEN_NAMES_MAX) this.#ids.clear();
    this.#ids.set(title, id);
    return id;
  }

  async #sendKeyed(node, keyed, request, signal) {
    if (!keyed.isSentWithKey) return this.#sendTo(node, request, signal);
    const own = { "KV-Idempotency-Key": keyed.key, "KV-Namespace": keyed.namespaceId };
    return this.#sendTo(node, { ...request, headers: { ...request.headers, ...own } }, signal);
  }

  async #json(request, signal) {
    return documentOf(await this.#send(request, signal));
  }

  async #send(request, signal) {
    return this.#retrying((node) => this.#sendTo(node, request, signal), signal);
  }

  // Try each node once, then retry with pauses until the time for retries is over. After progress,
  // that time begins again, with the shortest pause.
  async #retrying(attempt, signal, first) {
    let deadline = performance.now() + this.#retryMs;
    let failure = null; // of the last node that may serve the request later
    const rounds = new Rounds(this.#addresses, first);
    const prolong = () => (deadline = performance.now() + this.#retryMs);
    const onProgress = () => {
      prolong();
      rounds.startAgain();
    };
    for (;;) {
      await rounds.chooseNode(signal);
      try {
        return await attempt(rounds.node, { prolong, onProgress });
      } catch (error) {
        if (!(error instanceof KvError && (rounds.mayMove(error) || error.retryable))) throw error;
        if (error.retryable) failure = error;
        const ms = rounds.moveOn(error);
        if (ms && performance.now() + ms >= deadline) throw failure ?? error;
        if (ms) await sleep(ms, signal);
      }
    }
  }

  // Record what a failed attempt shows about its address, and return the error.
  #noteError(node, error, lagSeconds) {
    if (lagSeconds && this.#awaitsTokenFile(error)) error.retryable = true; // it may be too new
    const isAnswer = error.status > 0 && error.applied === "no" && !isForeign(error);
    if (isAnswer) this.#addresses.noteAnswer(node, lagSeconds);
    const isUnwell = !isAnswer || (error.retryable && error.code !== SHARE_FULL);
    if (isUnwell) this.#addresses.noteFailure(node, { isRefusal: isAnswer });
    return error;
  }

  async #sendTo(node, request, signal) {
    const { isWrite = false, waitMs = 0, linearizable, body } = request;
    const { timeoutMs = this.#timeoutMs } = request;
    const headers = { ...request.headers };
    if (linearizable) headers["KV-Consistency"] = "linearizable";
    const earlier = this.#written.newest;
    const own = request.ignoresOwnWrites ? "" : this.#written.versionFor(namespaceIn(request.path));
    const isLocalRead = !request.method && !linearizable;
    const awaitsOwnWrite =
      isLocalRead && !headers["KV-Min-Version"] && own > (request.minVersion ?? "");
    headers["KV-Min-Version"] ??= awaitsOwnWrite ? own : request.minVersion || null;
    const bodyBytes = body?.size ?? body?.length ?? 0;
    const lineSeconds = Math.min(Math.floor(bodyBytes / 3_000), LINE_SECONDS_MAX);
    const settleSeconds = SETTLE_SECONDS + lineSeconds + Math.floor(bodyBytes / 2 ** 20);
    const target = await this.#target(node, { ...request, headers }, signal);
    await this.#plain.require(node, timeoutMs, signal).catch((error) => {
      signal?.throwIfAborted();
      throw this.#noteError(node, error);
    });
    const timer = new Timer(signal);
    let response, bytes;
    try {
      timer.start(timeoutMs + waitMs + (request.method === "PUT" ? largeMs(bodyBytes) : 0));
      response = await this.#fetch(node, target, timer.signal);
      const pauseMs = timeoutMs + largeMs(Number(response.headers.get("Content-Length")));
      bytes = await readBody(response, () => timer.start(pauseMs));
    } catch (error) {
      signal?.throwIfAborted();
      throw this.#noteError(node, connectionError(this.#urls[node], error, isWrite, settleSeconds));
    } finally {
      timer.close();
    }
    this.lagSeconds = lagOf(response.headers);
    if (!isSuccessOfNode(request, response, bytes)) {
      const error = responseError(response, decodeText(bytes), isWrite, settleSeconds);
      this.#noteError(node, error, this.lagSeconds);
      if (error.code !== "version_lost" || !awaitsOwnWrite) throw error;
      this.#written.forget(own);
      return this.#sendTo(node, request, signal);
    }
    this.#addresses.noteAnswer(node, this.lagSeconds);
    const version = response.headers.get("KV-Version");
    if (isWrite && version) {
      const hasExisted = request.mayExist && response.status === 200;
      const isOld = hasExisted || response.headers.has("KV-Repeated");
      const isLast = !isOld && this.#written.newest === earlier;
      this.#written.note(version, response.headers.get("KV-Namespace"), isLast);
    }
    return { status: response.status, headers: response.headers, bytes };
  }

  #awaitsTokenFile(error) {
    return this.#tokenFile !== undefined && error.code === "unauthorized";
  }

  #fetch(node, { url, init }, signal) {
    const send = (token) => {
      if (token) init.headers.set("Authorization", `Bearer ${token}`);
      return this.#plain.noting(node, fetch(url, { ...init, signal }));
    };
    return this.#tokenFile ? this.#tokenFile.send(node, send, signal) : send();
  }

  async #callTokenFunction(signal) {
    const timer = new Timer(signal);
    timer.start(this.#timeoutMs);
    const giveUp = () => {
      signal?.throwIfAborted();
      throw new Error(`the token function did not return within ${this.#timeoutMs / 1000} s`);
    };
    try {
      return await Promise.race([this.#token(), timer.ended().then(giveUp)]);
    } finally {
      timer.close();
    }
  }

  async #target(node, { method = "GET", path, query = {}, headers = {}, body }, signal) {
    const isFunction = typeof this.#token === "function";
    const token = isFunction ? await this.#callTokenFunction(signal) : this.#token;
    if (typeof token !== "string") throw new TypeError("the token must be a string");
    const isForUrl = token.startsWith("kvu_");
    const parameters = present({ ...query, token: isForUrl && token }).flatMap(([name, value]) =>
      [value].flat().map((part) => (part === true ? name : `${name}=${encodeURIComponent(part)}`)),
    );
    const fields = present({ ...headers, Authorization: !isForUrl && `Bearer ${token}` });
    // With "no-store", fetch adds a Cache-Control to the request, and the value would keep it. With
    // "default", it does so if the request has a condition. No cache answers a PUT.
    const cache = method === "PUT" ? "force-cache" : "no-store";
    // After 421, fetch repeats the request. With "error", Node.js has lost the body by then.
    const redirect = "manual";
    return {
      url: this.#urls[node] + path + (parameters.length ? `?${parameters.join("&")}` : ""),
      init: { method, headers: new Headers(fields), body, cache, redirect },
    };
  }
}

// Keeps secrets off the wire to another machine that refuses plain HTTP. The same rules as in
// plain_http.py.
class PlainAddresses {
  #urls;
  #allowedUntil; // by node; Infinity if it needs no check

  constructor(urls) {
    const isExposed = ({ protocol, hostname }) => protocol === "http:" && !LOOPBACK.test(hostname);
    this.#urls = urls;
    this.#allowedUntil = urls.map((url) => (isExposed(new URL(url)) ? -Infinity : Infinity));
  }

  needsCheck(node) {
    return performance.now() >= this.#allowedUntil[node];
  }

  // Throw KvError unless a request may be sent to the node.
  async require(node, timeoutMs, signal) {
    if (!this.needsCheck(node)) return;
    const [url, timer] = [this.#urls[node], new Timer(signal)];
    let response, text;
    try {
      timer.start(timeoutMs);
      const init = { cache: "no-store", redirect: "manual", signal: timer.signal };
      response = await fetch(`${url}/healthz`, init);
      text = await response.text();
    } catch (cause) {
      throw connectionError(url, cause);
    } finally {
      timer.close();
    }
    if (response.status === 200) return this.#setAllowed(node, PLAIN_ALLOWED_MS);
    if (errorIn(text)?.code === "https_required") {
      const message = `${url} answers only HTTPS, so nothing was sent; use https://`;
      throw new KvError("https_required", message, { status: response.status });
    }
    if (errorIn(text)) throw responseError(response, text, false);
    const answered = `${url} answered ${response.status} to GET /healthz`;
    const advice = "use https://, or let the proxy pass this path on";
    const message = `${answered}, so it gets no token without encryption; ${advice}`;
    throw new KvError("unreachable", message, { retryable: true });
  }

  // Return the response to a request, and record what it shows.
  async noting(node, responding) {
    let response;
    try {
      return (response = await responding);
    } finally {
      if (response?.ok) this.#setAllowed(node, PLAIN_ALLOWED_MS);
      else if (!response || response.status === 403) this.#setAllowed(node, -Infinity);
    }
  }

  #setAllowed(node, ms) {
    if (this.#allowedUntil[node] < Infinity) this.#allowedUntil[node] = performance.now() + ms;
  }
}

// The token in a file, and the one before it. The same rules as in tokens/sources.py.
class TokenFile {
  #fs = globalThis.process?.getBuiltinModule?.("node:fs");
  #path;
  #tokens = []; // the newest first
  #changedAt = 0;
  #lookedAt = -Infinity;
  #refusedAt = []; // by node, when it has last refused the newest token

  constructor(file) {
    if (!this.#fs) throw new TypeError("tokenFile needs Node.js");
    this.#path = process.getBuiltinModule("node:path").resolve(file);
    this.#read();
    if (!this.#tokens.length) throw new TypeError(`${file} must contain one token or two`);
  }

  #read() {
    this.#lookedAt = performance.now();
    try {
      const found = this.#fs.readFileSync(this.#path, "utf8").trim().split(/\s+/);
      if (found.length > 2 || !found.every((token) => WHOLE_TOKEN.test(token))) return;
      this.#changedAt = this.#fs.statSync(this.#path).mtimeMs;
      if (found[0] !== this.#tokens[0]) this.#refusedAt = [];
      this.#tokens = [...new Set([...found, ...this.#tokens])].slice(0, 2);
    } catch (error) {
      if (!this.#tokens.length) throw error; // later, the file may be missing for a moment
    }
  }

  // Call `send` with one token after the other, until the response is not the 401 of a node.
  async send(node, send, signal) {
    const began = performance.now();
    if (began >= this.#lookedAt + LOOK_EVERY_MS) this.#read();
    const refused = new Set();
    const untried = () => this.#tokens.filter((token) => !refused.has(token));
    let token = this.#tokens.at(began < this.#refusedAt[node] + LOOK_EVERY_MS ? -1 : 0);
    for (;;) {
      const response = await send(token);
      if (response.status !== 401 || !errorIn(await response.clone().text())) return response;
      refused.add(token);
      if (token === this.#tokens[0]) this.#refusedAt[node] = performance.now();
      if (!untried().length) this.#read();
      const waitedMs = performance.now() - began;
      const isNew = Math.max(waitedMs, Math.abs(Date.now() - this.#changedAt)) < ARRIVAL_MS;
      const [next] = untried();
      if (!next && (!isNew || lagOf(response.headers))) return response;
      await response.body?.cancel();
      if (!next) await sleep(Math.min(Math.max(waitedMs, PAUSE_MS_MIN), LOOK_EVERY_MS), signal);
      token = next ?? this.#tokens[0];
    }
  }
}

// Which addresses answer, and which lag. The same rules as in addresses.py.
class Addresses {
  #all;
  #best = 0;
  #alternativesDueAt = -Infinity;
  #keepAlive;

  // `keepAlive` gets the promise of all work in the background. workerd would cancel it otherwise.
  constructor(urls, keepAlive = () => {}) {
    this.#keepAlive = keepAlive;
    const [notedAt, knownUntil, probedAt, avoidedUntil] = Array(4).fill(-Infinity);
    const times = { notedAt, knownUntil, probedAt, avoidedUntil };
    this.#all = urls.map((url) => ({ url, state: UNKNOWN, ...times }));
  }

  get nodes() {
    return [...this.#all.keys()];
  }

  isCurrent(node) {
    return this.#all[node].state === CURRENT;
  }

  isSilent(node) {
    return this.#all[node].state === SILENT && performance.now() < this.#all[node].knownUntil;
  }

  isMember(node) {
    return this.#all[node].isEdge === false;
  }

  // If the address may become an edge that answers, probe it.
  isAnsweringEdge(node) {
    const { isEdge, state } = this.#all[node];
    if (isEdge && state <= LAGGING) return true;
    if (!this.isMember(node)) this.#keepAlive(this.#probe(node));
    return false;
  }

  // Return the best of some addresses, or `first` unless that is silent. Probe it if needed. If it
  // lags, wait up to `alternativesMs` for the probes of the addresses that are unknown.
  async choose(among, { first, alternativesMs = 0, signal }) {
    const began = performance.now();
    let alternativesUntil = began + alternativesMs;
    let hasProbed = false;
    for (;;) {
      signal?.throwIfAborted();
      const node = among.includes(first) && !this.isSilent(first) ? first : this.#bestOf(among);
      if (this.#all.length === 1) return node;
      const [address, now] = [this.#all[node], performance.now()];
      if (now >= address.knownUntil) {
        hasProbed = true;
        alternativesUntil = now + Math.max(alternativesMs, ALTERNATIVES_MS);
        this.#keepAlive(this.#probe(node));
        if (now >= address.probedAt + SILENT_MS) this.#note(node, SILENT);
      } else if (
        address.state !== LAGGING ||
        now >= alternativesUntil ||
        (hasProbed && address.isEdge) || // a shop that is cut off must not wait
        among.every((other) => this.#all[other].state !== UNKNOWN)
      ) {
        return node;
      }
      this.#probeAlternatives(node);
      await sleep(Math.max(1, (now - began) / 8), signal);
    }
  }

  noteRequest(node) {
    const address = this.#all[node];
    address.knownUntil = Math.min(address.knownUntil, performance.now() + UNANSWERED_MS);
  }

  noteAnswer(node, lagSeconds) {
    this.#note(node, lagSeconds ? LAGGING : CURRENT);
    this.#probeAlternativesSoon();
  }

  noteFailure(node, { isRefusal }) {
    const [address, now] = [this.#all[node], performance.now()];
    if (now >= address.avoidedUntil) {
      const isRepeated = now < address.avoidedUntil + AVOID_MS_MAX;
      address.avoidMs = isRepeated ? Math.min(2 * address.avoidMs, AVOID_MS_MAX) : AVOID_MS_MIN;
      address.avoidedUntil = now + address.avoidMs;
      this.#markOthersUnknown(node);
    }
    this.#note(node, isRefusal ? address.state : Math.max(address.state, FAILED));
    this.#probeAlternativesSoon();
  }

  #note(node, state) {
    const [address, now] = [this.#all[node], performance.now()];
    if (state > address.state) this.#markOthersUnknown(node);
    Object.assign(address, { state, notedAt: now, knownUntil: now + KNOWN_MS });
    this.#best = this.#bestOf(this.nodes);
  }

  #markOthersUnknown(node) {
    if (node !== this.#best) return;
    for (const [other, address] of this.#all.entries()) {
      const isFresh = performance.now() < address.notedAt + UNANSWERED_MS;
      if (other === node || !this.isCurrent(other) || isFresh) continue;
      Object.assign(address, { state: UNKNOWN, knownUntil: -Infinity });
    }
  }

  #bestOf(among) {
    const compare = ([a, aTie], [b, bTie]) => a - b || aTie - bTie;
    return [...among].sort((a, b) => compare(this.#rank(a), this.#rank(b)))[0];
  }

  #rank(node) {
    const { state, avoidedUntil, notedAt } = this.#all[node];
    if (state === CURRENT) return [state, Number(performance.now() < avoidedUntil)];
    if (state === LAGGING) return [state, Number(node !== this.#best)];
    return [state, state === UNKNOWN ? 0 : notedAt];
  }

  #alternativesOf(node) {
    const [state, tie] = this.#rank(node);
    const isWell = state === CURRENT ? !tie : state === UNKNOWN && node === 0;
    return this.nodes.filter((other) => (isWell ? other < node : other !== node));
  }

  #probeAlternatives(node) {
    for (const other of this.#alternativesOf(node)) this.#keepAlive(this.#probe(other));
  }

  #probeAlternativesSoon() {
    if (performance.now() < this.#alternativesDueAt) return;
    if (this.#alternativesOf(this.#best).length === 0) return;
    this.#alternativesDueAt = performance.now() + PROBE_DELAY_MS;
    const delay = new Promise((resolve) => setTimeout(resolve, PROBE_DELAY_MS).unref?.());
    this.#keepAlive(delay.then(() => this.#probeAlternatives(this.#best)));
  }

  async #probe(node) {
    const [address, began] = [this.#all[node], performance.now()];
    const isRunning = address.probedAt > address.notedAt;
    const isDue = began >= Math.max(address.probedAt, address.notedAt) + PROBE_EVERY_MS;
    if (!isDue && (began < address.knownUntil || isRunning)) return;
    address.probedAt = began;
    const health = await healthAt(address.url);
    const now = performance.now();
    if (health) {
      address.isEdge = health.isEdge;
      const staysFailed = address.state >= FAILED && now < address.avoidedUntil;
      this.#note(node, staysFailed ? FAILED : health.lagSeconds ? LAGGING : CURRENT);
    } else if (address.notedAt <= began) {
      this.#note(node, now >= began + SILENT_MS ? SILENT : FAILED);
    }
  }
}

// Return what a probe shows, or null if no node answers it.
async function healthAt(url) {
  const timer = new Timer();
  try {
    timer.start(PROBE_TIMEOUT_MS);
    const init = { cache: "no-store", redirect: "manual", signal: timer.signal };
    const response = await fetch(`${url}/healthz`, init);
    const { node_id: nodeId, is_edge: isEdge = false } = await response.json();
    return nodeId ? { isEdge, lagSeconds: lagOf(response.headers) } : null;
  } catch {
    return null;
  } finally {
    timer.close();
  }
}

// The attempts of one call or watch. The same rules as in failover.py.
class Rounds {
  node = 0; // of the present attempt
  #addresses;
  #first;
  #untried; // in this round
  #misdirected; // the nodes that cannot serve this call
  #pauses;
  #pausesNext;
  #hasAnswer = false; // in this round

  constructor(addresses, first) {
    [this.#addresses, this.#first] = [addresses, first];
    this.startAgain();
    this.#pausesNext = false;
  }

  // After progress, the next failure is followed by the shortest pause.
  startAgain() {
    this.#untried = this.#addresses.nodes;
    this.#misdirected = new Set();
    [this.#pauses, this.#pausesNext] = [0, true];
  }

  async chooseNode(signal) {
    const hasFailed = this.#untried.length < this.#addresses.nodes.length;
    const alternativesMs = hasFailed ? ALTERNATIVES_MS : 0;
    const options = { first: this.#first, alternativesMs, signal };
    this.node = await this.#addresses.choose(this.#untried, options);
    this.#addresses.noteRequest(this.node);
  }

  // Whether a watch should leave its node, which lags or is later in the list.
  async findsBetterNode(signal) {
    const addresses = this.#addresses;
    const able = addresses.nodes.filter((n) => n === this.node || !this.#misdirected.has(n));
    const best = await addresses.choose(able, { alternativesMs: SILENT_MS, signal });
    return addresses.isCurrent(best) && (best < this.node || !addresses.isCurrent(this.node));
  }

  // Whether the node cannot serve this call, and another one may.
  mayMove(error) {
    const count = this.#addresses.nodes.length;
    return isMisdirected(error) && this.#misdirected.add(this.node).size < count;
  }

  // End the present attempt. Return the pause before the next one, or 0.
  moveOn(error) {
    this.#untried = this.#untried.filter((node) => node !== this.node);
    this.#hasAnswer ||= error.retryable && error.status > 0;
    if (this.#untried.every((node) => this.#hasAnswer && this.#addresses.isSilent(node))) {
      this.#untried = this.#addresses.nodes;
    } else if (!this.#pausesNext) {
      return 0;
    }
    this.#pausesNext = this.#hasAnswer = false;
    return pauseMs(this.#pauses++, error);
  }
}

// The place in the log of the state of a mirror. It gets no older keys of that cluster.
class KeptPosition {
  text = ""; // CLUSTER.POSITION
  cluster = null; // of the present connection. A node before 0.4.0 names none

  moveTo(position) {
    this.text = this.cluster && position ? `${this.cluster}.${position}` : "";
  }

  get headers() {
    const isValid = /^[\w.-]{1,300}$/.test(this.text); // it may be from a file
    return isValid ? { Prefer: `not-before=${this.text}` } : {};
  }
}

// The same rules as in mirror.py: events change a draft, and readers get it when it is whole.
class Mirror {
  error = null;
  waiting = null;
  #values = new Map();
  #currentAt = 0; // in unix seconds; 0 until the mirror has a state
  #kept = new KeptPosition();
  #nextExpiry = Infinity;
  #callbacks = new Set();
  #closing = new AbortController();
  #file;
  #ended;

  static async start(watch, file, bytesMax, retryMs) {
    const mirror = new Mirror();
    const saved = file && (await file.load());
    if (saved) mirror.#show(saved.values);
    mirror.#currentAt = saved?.currentAt ?? 0;
    mirror.#kept.text = saved?.position ?? "";
    mirror.#file = file;
    let timeout;
    await new Promise((onAnswer) => {
      if (saved) timeout = setTimeout(onAnswer, FILE_AFTER_MS);
      mirror.#follow(watch, bytesMax, retryMs, onAnswer);
    });
    clearTimeout(timeout);
    if (mirror.error && !(mirror.#currentAt && mirror.error.retryable)) {
      mirror.#closing.abort();
      throw mirror.error;
    }
    await mirror.#save();
    mirror.#ended = mirror.#expireAndSave();
    return mirror;
  }

  get ageSeconds() {
    return Math.max(0, unixNow() - this.#currentAt);
  }

  get size() {
    return (unixNow() < this.#nextExpiry ? this.#values : this.snapshot()).size;
  }

  get(key) {
    const value = this.#values.get(key);
    return value && expiryOf(value) > unixNow() ? value : undefined;
  }

  has(key) {
    return this.get(key) !== undefined;
  }

  snapshot() {
    const now = unixNow();
    return new Map([...this.#values].filter(([, value]) => expiryOf(value) > now));
  }

  [Symbol.iterator]() {
    return this.snapshot().entries();
  }

  onChange(callback) {
    this.#callbacks.add(callback);
    return () => void this.#callbacks.delete(callback);
  }

  async close() {
    this.#closing.abort();
    await this.#ended;
  }

  async #follow(watch, bytesMax, retryMs, onAnswer) {
    const { signal } = this.#closing;
    let draft, lagSeconds, heldTimer, isCatchingUp;
    let deadline = Infinity;
    const heldMsMax = Math.min(Math.max(retryMs, FILE_AFTER_MS), 2 ** 31 - 1);
    const replacedAt = new Map();
    const stopHeldTimer = () => {
      clearTimeout(heldTimer);
      heldTimer = undefined;
    };
    signal.addEventListener("abort", stopHeldTimer);
    // A start ends. Only keys and values that arrive prolong it.
    const failStart = (code, message) => {
      this.error = new KvError(code, message, { retryable: true });
      onAnswer();
    };
    const onHeldTooLong = () => {
      const lacks = `no whole state has come within ${heldMsMax / 1000} s: ${this.waiting}`;
      failStart("not_caught_up", `${lacks}; try again, or let the mirror keep a \`file\``);
    };
    const onWaiting = (reason, catchingUp) => {
      [this.waiting, isCatchingUp] = [reason, catchingUp];
      if (!reason) stopHeldTimer();
      else if (!this.#currentAt) heldTimer ??= setTimeout(onHeldTooLong, heldMsMax);
    };
    const onReplaced = (key) => {
      if (this.#currentAt) return;
      if (!replacedAt.has(key)) replacedAt.set(key, performance.now());
      if (performance.now() <= replacedAt.get(key) + heldMsMax) return;
      failStart("changed_meanwhile", `the value of '${key}' changes faster than it can be read`);
    };
    const confirm = () => {
      this.#currentAt = unixNow() - lagSeconds;
      this.error = null;
      onAnswer();
    };
    const onLag = (seconds) => {
      lagSeconds = seconds;
      if (draft.isWhole && !isCatchingUp) confirm();
      else if (draft.isReady && draft.isQuiet && !this.waiting) {
        throw new KvError("start_over", "no event has followed `skipped` between two heartbeats");
      }
      draft.isQuiet = true;
    };
    // A running watch retries for ever, but the start of a mirror has a time limit.
    const onFailure = (error) => {
      this.error = error;
      deadline = Math.min(deadline, performance.now() + retryMs);
      if (performance.now() >= deadline && lagSeconds !== undefined) onAnswer();
    };
    const onBreak = (error) => {
      draft.isReady = false;
      onFailure(error);
    };
    while (!signal.aborted) {
      draft = new Draft(this.#values, bytesMax);
      try {
        const options = { signal, onLag, onBreak, onFailure, onWaiting, onReplaced };
        for await (const event of watch({ ...options, kept: this.#kept })) {
          if (event.type === "reset") draft = new Draft(this.#values, bytesMax);
          else draft.take(event);
          if (event.more || event.catchingUp || !draft.isWhole) continue;
          if (event.key === undefined || this.error || !this.#currentAt) confirm();
          this.#kept.moveTo(event.position);
          this.#show(...draft.takeUnshown());
        }
      } catch (error) {
        if (error.code === "start_over") continue;
        const isNewRefusal = !error.retryable && error.message !== this.error?.message;
        if (this.#ended && isNewRefusal) console.warn(`a mirror gets no changes: ${error}`);
        this.error = error;
        onAnswer();
        const mayEndSoon = error.retryable || isMissingNamespace(error);
        await sleep(mayEndSoon ? PAUSE_MS_MAX : REFUSED_PAUSE_MS, signal);
      }
    }
  }

  // Apply changes in one step, drop the expired values, and call back.
  #show(values, expiredUpto = 0) {
    const now = Math.max(unixNow(), expiredUpto);
    const changes = new Map();
    const hasExpired = this.#nextExpiry <= now;
    if (hasExpired) this.#nextExpiry = Infinity;
    for (const [key, value] of hasExpired ? new Map([...this.#values, ...values]) : values) {
      if (value && expiryOf(value) > now) {
        this.#nextExpiry = Math.min(this.#nextExpiry, expiryOf(value));
        if (this.#values.get(key)?.version !== value.version) changes.set(key, value);
        this.#values.set(key, value);
      } else if (this.#values.delete(key)) {
        changes.set(key, null);
      }
    }
    if (changes.size === 0) return;
    if (this.#file) this.#file.isSaved = false;
    const report = (error) => console.error("a callback of a mirror has failed:", error);
    for (const callback of [...this.#callbacks]) (async () => callback(changes))().catch(report);
  }

  async #expireAndSave() {
    const { signal } = this.#closing;
    for (let isLast = false; !isLast; ) {
      await sleep(1_000, signal);
      isLast = signal.aborted;
      if (!isLast) this.#show([]);
      await this.#save();
    }
  }

  async #save() {
    if (this.#file) await this.#file.save(this.#values, this.#currentAt, this.#kept.text);
  }
}

// The state of a mirror after all events. `shown` has the values that its readers see.
class Draft {
  isReady = false;
  isQuiet = false; // no event has come since the last heartbeat
  #values = new Map(); // a key whose last event is `skipped` has null
  #skipped = 0;
  #expiredUpto = 0;
  #bytes = 0;
  #unshown;

  constructor(shown, bytesMax) {
    Object.assign(this, { shown, bytesMax });
    this.#unshown = new Set(shown.keys());
  }

  get isWhole() {
    return this.isReady && this.#skipped === 0;
  }

  take(event) {
    const { type, key, version } = event;
    this.isQuiet = false;
    this.isReady ||= type === "ready";
    if (key === undefined) return;
    const old = this.#values.get(key);
    this.#count(key, -1);
    if (type === "put") this.#values.set(key, valueOf(event));
    else if (type === "skipped") this.#values.set(key, null);
    else this.#values.delete(key);
    this.#count(key, 1);
    if (type === "expired" && old?.version === version) {
      // The keys of one write expire together, also if the clock of this machine is behind.
      this.#expiredUpto = Math.max(this.#expiredUpto, old.expiresAt);
    }
    if (this.#values.has(key) || this.shown.has(key)) this.#unshown.add(key);
    else this.#unshown.delete(key);
    if (this.#bytes > this.bytesMax) {
      const message = `the keys need more than ${this.bytesMax} bytes`;
      throw new KvError("mirror_too_large", `${message}; use a longer prefix, or raise bytesMax`);
    }
  }

  // Return the keys that may differ with their values, and the time up to which keys have expired.
  takeUnshown() {
    const values = [...this.#unshown].map((key) => [key, this.#values.get(key)]);
    const taken = [values, this.#expiredUpto];
    this.#unshown.clear();
    this.#expiredUpto = 0;
    return taken;
  }

  #count(key, sign) {
    const value = this.#values.get(key);
    if (value === undefined) return;
    if (value === null) this.#skipped += sign;
    this.#bytes += sign * (KEY_OVERHEAD_BYTES + key.length + (value?.bytes.length ?? 0));
  }
}

// The file of a mirror. It is replaced in one step, and only its owner may read it.
class MirrorFile {
  isSaved = false;
  #savedAt = 0;
  #position = "";
  #errorCode;
  // Not `import`: a bundler for browsers would try to follow it.
  #fs = globalThis.process?.getBuiltinModule?.("node:fs/promises");

  constructor(file, namespace, prefix) {
    if (!this.#fs) throw new TypeError("the file of a mirror needs Node.js");
    const path = process.getBuiltinModule("node:path").resolve(file);
    Object.assign(this, { path, namespace, prefix });
  }

  async load() {
    let text = "";
    let saved;
    try {
      const folder = process.getBuiltinModule("node:path").dirname(this.path);
      const isShared = (await this.#fs.stat(folder)).mode & 0o1000; // sticky, as /tmp is
      if (isShared && (await this.#fs.lstat(this.path)).uid !== process.geteuid()) {
        throw new Error("another user has put it into a shared folder");
      }
      text = await this.#fs.readFile(this.path, "utf8");
      saved = JSON.parse(text);
      if (saved.format !== FILE_FORMAT) {
        const found = `it has format ${saved.format}`;
        throw new Error(`${found}, and this client reads format ${FILE_FORMAT}`);
      }
      if (saved.namespace !== this.namespace || saved.prefix !== this.prefix) return null;
      const values = camelCased(saved.keys).map((data) => [data.key, valueOf(withBytes(data))]);
      this.isSaved = true;
      this.#savedAt = saved.current_at;
      this.#position = String(saved.position ?? "");
      return { values, currentAt: saved.current_at, position: this.#position };
    } catch (error) {
      // After a crash, one of ours may be cut short, empty or zeroed.
      const isDamaged = saved === undefined && /^(\{"format":|\0*$)/.test(text);
      if (!isDamaged && (saved?.format === undefined || saved.prefix === undefined)) {
        const message = `${this.path} is not the file of a mirror, and would be replaced`;
        throw new TypeError(`${message}; name another file`);
      }
      const message = `the mirror cannot read ${this.path}, and starts without it: ${error}`;
      if (error.code !== "ENOENT") console.warn(message);
      return null;
    }
  }

  async save(values, currentAt, position) {
    const isSame = this.isSaved && position === this.#position;
    if (isSame && currentAt <= this.#savedAt + SAVE_AGE_SECONDS) return;
    const { path, namespace, prefix } = this;
    const keys = [...values].map(([key, { bytes, metadataText, expiresAt, ...data }]) => {
      const value = Buffer.from(bytes).toString("base64");
      return { key, ...data, expires_at: expiresAt, size: bytes.length, value, base64: true };
    });
    const newPath = `${path}.${crypto.randomUUID()}`;
    this.isSaved = true;
    try {
      const head = { format: FILE_FORMAT, namespace, prefix, current_at: currentAt, position };
      const text = JSON.stringify({ ...head, keys });
      await this.#fs.writeFile(newPath, text, { flag: "wx", mode: 0o600, flush: true });
      await this.#fs.rename(newPath, path);
      [this.#savedAt, this.#position, this.#errorCode] = [currentAt, position, null];
    } catch (error) {
      const message = `the mirror cannot save ${path}, and retries: ${error}`;
      if (error.code !== this.#errorCode) console.warn(message);
      [this.isSaved, this.#errorCode] = [false, error.code];
      await this.#fs.unlink(newPath).catch(() => {});
    }
  }
}

// Return the value of a put, as a GET would return it.
function valueOf({ bytes, version, metadata, headers, expiresAt }) {
  const fields = {
    "KV-Version": version,
    "KV-Metadata": asciiJson(metadata),
    "KV-Headers": asciiJson(headers),
    "KV-Expires-At": expiresAt,
  };
  return new Value(bytes, new Headers(present(fields)));
}

function expiryOf(value) {
  return value.expiresAt ?? Infinity;
}

function unixNow() {
  return Date.now() / 1000;
}

// Aborts a request when its time is over, when the caller's signal aborts, or at `close`.
class Timer {
  #controller = new AbortController();
  #outer;
  #timeout;
  #abort = () => this.#controller.abort();
  signal = this.#controller.signal;

  constructor(outer) {
    this.#outer = outer;
    if (outer?.aborted) this.#abort();
    outer?.addEventListener("abort", this.#abort);
  }

  start(ms) {
    const abort = () => this.#controller.abort(new Error(`silent for ${ms / 1000} s`));
    this.stop();
    this.#timeout = setTimeout(abort, Math.min(ms, 2 ** 31 - 1)); // a longer one fires at once
  }

  stop() {
    clearTimeout(this.#timeout);
  }

  async ended() {
    if (this.signal.aborted) return;
    await new Promise((resolve) => this.signal.addEventListener("abort", resolve));
  }

  close() {
    this.stop();
    this.#outer?.removeEventListener("abort", this.#abort);
    this.#abort();
  }
}

// Nodes end lines with "\n", and send one line of data in each event.
async function* serverSentEvents(body, timer) {
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let rest = "";
  for (;;) {
    // The time that the caller spends on an event is not silence of the node.
    timer.start(SILENCE_MS_MAX);
    const { done, value } = await reader.read();
    timer.stop();
    if (done) return;
    const blocks = (rest + decoder.decode(value, { stream: true })).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const fields = {};
      for (const line of block.split("\n")) {
        const colon = line.indexOf(":");
        fields[line.slice(0, colon)] = line.slice(colon + 1).trimStart();
      }
      const { event: type, id, data } = fields;
      const isKnown = EVENTS.test(type) || type === "heartbeat" || type === "end";
      // Of an event of a later release, only the id counts. It may also end a group.
      if (isKnown ? data : id) yield { type, id, data: isKnown ? JSON.parse(data) : {} };
    }
  }
}

// Return JSON of a node with the names of JavaScript: `expires_at` becomes `expiresAt`.
function camelCased(json) {
  if (Array.isArray(json)) return json.map(camelCased);
  if (json === null || typeof json !== "object") return json;
  return Object.fromEntries(
    Object.entries(json).map(([name, field]) => [
      name.replace(/_([a-z])/g, (_, letter) => letter.toUpperCase()),
      USERS_FIELDS.has(name) ? field : camelCased(field),
    ]),
  );
}

function documentOf({ bytes }) {
  return camelCased(JSON.parse(decodeText(bytes)));
}

function writePath(id) {
  return `/outbox/${encodeURIComponent(id)}`;
}

// Return null for a put or a delete without an idempotency key, unless the client makes one.
function keyedWriteOf(namespace, options, mayMakeKey) {
  const { idempotencyKey, ifVersion, ifExists } = options;
  // A browser repeats a request by itself when a connection that it has reused breaks.
  const needsKey = (ifVersion ?? ifExists) != null || Boolean(globalThis.location);
  const hasKey = idempotencyKey != null || (mayMakeKey && needsKey);
  return hasKey ? new KeyedWrite(namespace, idempotencyKey, [options]) : null;
}

function requireSameEdge({ edge }, page) {
  if (page.edge === edge) return;
  const message = `${page.edge} answered for ${edge}; retry`;
  throw new KvError("changed_meanwhile", message, { retryable: true });
}

// Return one copy of each write to a namespace, in the order of their first copies.
function eachOnce(copies) {
  const writes = new Map();
  for (const copy of copies.sort((a, b) => (a.queuedAtMs ?? 0) - (b.queuedAtMs ?? 0))) {
    const keys = copy.operations.map(({ key }) => key).sort();
    const name = copy.idempotencyKey ? JSON.stringify([copy.idempotencyKey, keys]) : copy.id;
    const known = writes.get(name) ?? copy;
    writes.set(name, STATES.indexOf(copy.state) < STATES.indexOf(known.state) ? copy : known);
  }
  return [...writes.values()];
}

// Return a queued write whose operations `write` and `queue` accept.
function withOperations({ operations = [], ...write }) {
  const decoded = ({ base64, ...fields }) =>
    base64 ? { ...fields, value: withBytes({ base64, ...fields }).bytes } : fields;
  return { ...write, operations: operations.map(decoded) };
}

function withBytes({ base64, value, bytes: _, ...data }) {
  if (value === undefined) return data;
  if (!base64) return { ...data, value, bytes: bytesOf(value) };
  return { ...data, bytes: Uint8Array.from(atob(value), (char) => char.charCodeAt(0)) };
}

function textField(bytes) {
  try {
    return { value: new TextDecoder("utf-8", { ignoreBOM: true, fatal: true }).decode(bytes) };
  } catch {
    return {};
  }
}

// Return undefined for the page of a proxy.
function jsonIn(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

// Return the error document of a node. Other programs also have an "error" with a "code".
function errorIn(text) {
  const error = jsonIn(text)?.error;
  return error?.applied ? error : undefined;
}

// With `hasVersion`, a node's answer has a version, or else the id of a queued write.
function isSuccessOfNode({ isWrite, hasVersion }, { ok, status, headers }, bytes) {
  if (!ok) return status === 304 && !isWrite;
  if (headers.has("KV-Version")) return true;
  if (hasVersion) return isWrite && status === 202 && Boolean(jsonIn(decodeText(bytes))?.edge);
  return !(isWrite && headers.get("Content-Type")?.startsWith("text/"));
}

function responseError({ status, headers }, text, isWrite, settleSeconds) {
  const error = errorIn(text);
  // Any other answer than that of a node may come from a proxy that had forwarded the write.
  const isUnknown = isWrite && (status === 504 || error?.applied !== "no");
  // In a browser, a redirect has the status 0.
  const isRedirect = status === 0 || (status >= 300 && status < 400);
  const page = isRedirect ? "a redirect; use the final address" : text.slice(0, 200);
  const message = error?.message ?? `status ${status}: ${page}`;
  const code = error?.code ?? "bad_response";
  return new KvError(isUnknown ? "outcome_unknown" : code, message, {
    status,
    applied: isUnknown ? "unknown" : "no",
    // A proxy that has lost its route answers 404.
    retryable: !isUnknown && (status === 429 || status >= 500 || (status === 404 && !error)),
    retryAfterSeconds: Number(headers.get("Retry-After")) || 0,
    // A node sends its 504 only when the write can no longer begin.
    waitSeconds: isUnknown && error?.applied !== "unknown" ? settleSeconds : 0,
  });
}

// Return the batches, and the puts that need a request of their own. Throws for invalid arguments.
function splitOperations(operations) {
  const [batches, small, large, keys] = [[], [], [], new Set()];
  for (const operation of operations) {
    const { op, key, value } = operation;
    if (typeof key !== "string") throw new TypeError("each key must be a string");
    if (keys.has(key)) throw new TypeError(`the key ${JSON.stringify(key)} occurs twice`);
    keys.add(key);
    const isLarge =
      op === "put" && (value instanceof Blob || bytesOf(value).length > BATCH_VALUE_BYTES_MAX);
    const json = JSON.stringify(operationJson(isLarge ? { ...operation, value: "" } : operation));
    if (isLarge) large.push(operation);
    else small.push({ key, json });
  }
  // Neighbours share the pages of a store, which then writes fewer.
  small.sort((a, b) => (a.key < b.key ? -1 : 1));
  let bytes = 0;
  for (const { key, json } of small) {
    const size = bytesOf(json).length + 1;
    bytes += size;
    if (!batches.length || batches.at(-1).length === BATCH_KEYS_MAX || bytes > BATCH_BYTES) {
      batches.push([]);
      bytes = size;
    }
    batches.at(-1).push({ key, json });
  }
  return { batches, large };
}

// Return a version or an error for each key of a batch.
function batchOutcomes({ status, headers, bytes }, batch) {
  const results = jsonIn(decodeText(bytes))?.results;
  if (results?.length !== batch.length) {
    const message = `the answer (${status}) is not from a kvp2p node; the keys may be stored`;
    const details = { status, applied: "unknown", waitSeconds: SETTLE_SECONDS + LINE_SECONDS_MAX };
    return batch.map(() => new KvError("outcome_unknown", message, details));
  }
  const errorOf = (result) =>
    responseError({ status: result.status, headers }, JSON.stringify(result), true, SETTLE_SECONDS);
  return results.map((result) => result.version ?? errorOf(result));
}

// Return the outcome of a key whose request has thrown. Other errors than KvError come before a
// request is sent: from an invalid header, or from the token function.
function keyError(error, signal) {
  signal?.throwIfAborted();
  return error instanceof KvError ? error : new KvError("not_sent", `${error}`, { cause: error });
}

// Whether another node may serve the request. The event that ends a watch has no status.
function isMisdirected({ status, code }) {
  const codes = ["namespace_not_held", "route_not_found", "upgrade_required", "write_not_found"];
  return status === 421 || codes.includes(code) || code === OTHER_NAMESPACE;
}

// Whether an error is the response of another program than a node, such as a proxy.
function isForeign({ code }) {
  return code === "bad_response";
}

// Only a node can end a watch.
function retriedIfForeign(error) {
  return isForeign(error) ? Object.assign(error, { retryable: true }) : error;
}

// A namespace is also missing briefly while titles are swapped.
function isMissingNamespace({ code }) {
  return code === "namespace_not_found" || code === "namespace_not_held";
}

// The outage that breaks a watch often makes its token function fail, too.
function noToken(cause) {
  return new KvError("no_token", `no usable token: ${cause}`, { retryable: true, cause });
}

function connectionError(url, cause, isWrite = false, settleSeconds = 0) {
  const { code = "", syscall } = cause.cause ?? {};
  const reason = cause.cause?.message || cause.message;
  const message = `no answer from ${url}: ${syscall === "getaddrinfo" ? "DNS: " : ""}${reason}`;
  if (isWrite && syscall !== "connect" && !NOT_SENT.test(code)) {
    const advice = `the write may be stored; check with a linearizable read in ${settleSeconds} s`;
    const details = { applied: "unknown", waitSeconds: settleSeconds, cause };
    return new KvError("outcome_unknown", `${message}; ${advice}`, details);
  }
  return new KvError("unreachable", message, { retryable: true, cause });
}

// Calls `onWait` before each part. So a timer limits the pauses, and a thin line is no failure.
async function readBody(response, onWait) {
  const reader = response.body?.getReader();
  const parts = [];
  while (reader) {
    onWait();
    const { done, value } = await reader.read();
    if (done) break;
    parts.push(value);
  }
  const bytes = new Uint8Array(parts.reduce((total, part) => total + part.length, 0));
  let at = 0;
  for (const part of parts) {
    bytes.set(part, at);
    at += part.length;
  }
  return bytes;
}

// The extra time for a large value. A node may let it wait for 70 s, and then takes 2 s a MiB.
function largeMs(bytes) {
  return bytes > 32_768 ? 70_000 + Math.ceil(bytes / 2 ** 20) * 2_000 : 0;
}

// The random part keeps the clients of a lost node from returning all at once.
function pauseMs(rounds, error) {
  const ms = Math.min(PAUSE_MS_MIN * 2 ** rounds, PAUSE_MS_MAX) * (0.5 + Math.random() / 2);
  return Math.max(ms, error.retryAfterSeconds * 1000);
}

// Wait for `ms`, or until the signal aborts.
async function sleep(ms, signal) {
  const timer = new Timer(signal);
  timer.start(ms);
  await timer.ended();
  timer.close();
}

function baseUrl(url) {
  if (!/^https?:\/\/[^/?#@\s]+(\/[^?#]*)?$/i.test(url)) {
    throw new TypeError(`invalid url ${url}: it must look like https://kv.example:8787`);
  }
  return new URL(url).href.replace(/\/+$/, "");
}

// Slashes are escaped too, or the URL parser would shorten a key such as "a/../b".
function segment(name, code, what) {
  if (typeof name !== "string" || /^\.{0,2}$/.test(name)) {
    const rule = `it must be a string other than "", "." and ".."`;
    throw new KvError(code, `invalid ${what} ${JSON.stringify(name)}: ${rule}`);
  }
  return encodeURIComponent(name);
}

// Return the namespace in a result of `namespacePath` or `keyPath`, or "".
function namespaceIn(path) {
  return decodeURIComponent(path.split("/")[2] ?? "");
}

function namespacePath(namespace) {
  return `/v1/${segment(namespace, "bad_namespace", "namespace")}`;
}

function keyPath(namespace, key) {
  return `${namespacePath(namespace)}/${segment(key, "bad_key", "key")}`;
}

function present(fields) {
  return Object.entries(fields).filter(([, value]) => value != null && value !== false);
}

function quoted(version) {
  return version == null ? null : `"${version}"`;
}

function conditionHeaders({ ifVersion, ifExists }) {
  return {
    "If-Match": quoted(ifVersion) ?? (ifExists === true && "*"),
    "If-None-Match": ifExists === false && "*",
  };
}

function valueHeaders({ headers }) {
  const unknown = Object.keys(headers ?? {}).find((name) => !VALUE_HEADERS.test(name));
  if (unknown === undefined) return headers;
  throw new TypeError(`a value keeps content-type, -encoding and cache-control, not ${unknown}`);
}

function operationJson({ op, key, value, ifVersion, ifExists, ...rest }) {
  const common = { op, key, if_version: ifVersion ?? undefined, if_exists: ifExists };
  if (op === "delete") return common;
  // JSON would turn NaN into null, which means no expiry. A node refuses the text.
  const time = (seconds) => (Number.isFinite(seconds) ? seconds : seconds?.toString());
  const expiry = { expires_in: time(rest.expiresIn), expires_at: time(rest.expiresAt) };
  const fields = { ...common, ...expiry, metadata: rest.metadata, headers: rest.headers };
  // JSON would turn NaN into null, which means 1.
  if (!Number.isSafeInteger(rest.by ?? 1)) throw new TypeError("by must be a whole number");
  if (op !== "put") return { ...fields, by: rest.by };
  if (typeof value === "string") return { ...fields, value };
  const binary = Array.from(bytesOf(value), (byte) => String.fromCharCode(byte)).join("");
  return { ...fields, value: btoa(binary), base64: true };
}

// A header cannot carry other characters than ASCII.
function asciiJson(value) {
  const escape = (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return value == null ? null : JSON.stringify(value).replace(/[\u007f-\uffff]/g, escape);
}

function bytesOf(value) {
  if (typeof value === "string") return new TextEncoder().encode(value);
  if (value instanceof ArrayBuffer) return new Uint8Array(value);
  if (ArrayBuffer.isView(value)) {
    return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  }
  throw new TypeError("a value must be a string or bytes; for an object, use JSON.stringify");
}

function decodeText(bytes) {
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
}
