// The Worker behind all KV bindings. It sends each request of a binding to the best node, by the
// rules of the clients, whose classes it uses. Only this Worker has the token.
//
// Keeps true: a write is sent again only with proof that it was not applied [I10]. A read shows
// the earlier writes of this process at any node, and those that its predecessor has handed over.
// If a node does not know the newest token yet, the request is sent with the one before.

import { waitUntil } from "cloudflare:workers";
import { Addresses, KvError, OwnWrites, PlainAddresses, Rounds } from "kvp2p.js";
import { errorIn, healthAt, lagOf, largeMs, sleep } from "kvp2p.js";

// The defaults of the clients.
const RETRY_MS = 10_000;
const TIMEOUT_MS = 30_000;
const LATE_MS = 500; // while a response is this late, its node is probed
// A larger body is streamed, so its transfer is not repeated when it breaks. Guess.
const BUFFERED_BYTES_MAX = 2 ** 20;
const WITH_HEAD_BYTES = 512; // such a body arrives in the packet of its head
const OLD_TOKEN_MS = 1_000; // after a node has refused the newest token; sources.py has the same
const VERSION_LOST = "will never reach this node"; // a binding has no error codes
const MAY_BE_APPLIED = "the write may or may not have been applied";

let cluster = null;

class Cluster {
  #urls;
  #tokens; // the newest first
  #refusedAt = []; // by node, when it has last refused the newest token
  #addresses;
  #plain;
  #namespaces;
  #written = new OwnWrites();

  constructor({ urls, tokens, namespaces, versions }) {
    [this.#urls, this.#tokens, this.#namespaces] = [urls, tokens, namespaces];
    this.#addresses = new Addresses(urls, waitUntil);
    this.#plain = new PlainAddresses(urls);
    for (const [name, version] of Object.entries(versions)) this.#written.note(version, name);
  }

  // By namespace, the version that its reads must show.
  get versions() {
    const all = this.#namespaces.map((name) => [name, this.#versionFor(name)]);
    return Object.fromEntries(all.filter(([, version]) => version));
  }

  #versionFor(namespace) {
    return this.#written.versionFor(decodeURIComponent(namespace));
  }

  // Try each node once, and then retry with pauses. With `onlyFirst`, succeed only if the first
  // node is the best one, and does not lag: `direct_reads.js` then reads from it for a moment.
  async serve(request, { namespace, linearizable, onlyFirst }) {
    if (this.#tokens.length === 0) return failure(503, "this machine has not signed in yet");
    const isWrite = request.method === "PUT" || request.method === "DELETE";
    const length = request.body ? Number(request.headers.get("Content-Length") ?? Infinity) : 0;
    const isStreamed = request.method === "PUT" && length > BUFFERED_BYTES_MAX;
    const bytes = request.method === "GET" || isStreamed ? null : await request.arrayBuffer();
    const call = { request, namespace, linearizable, isWrite, isStreamed, bytes };
    const rounds = new Rounds(this.#addresses);
    const deadline = performance.now() + RETRY_MS;
    let answer = null; // the last refusal of a node says more than a failed connection
    for (;;) {
      await rounds.chooseNode();
      if (onlyFirst && rounds.node !== 0) return failure(503, "another node is better");
      try {
        const response = await this.#sendTo(rounds.node, call);
        return onlyFirst && lagOf(response.headers) ? failure(503, "the node lags") : response;
      } catch (error) {
        if (!(error instanceof KvError)) throw error;
        if (error.applied === "unknown") return failure(504, error.message);
        const response = failure(error.status || 503, error.message);
        if (onlyFirst || call.isSpent || !(rounds.mayMove(error) || error.retryable)) {
          return response;
        }
        if (error.status && error.retryable) answer = response;
        const ms = rounds.moveOn(error);
        if (ms && performance.now() + ms >= deadline) return answer ?? response;
        if (ms) await sleep(ms);
      }
    }
  }

  // Return the response of a node, if it is a success or a missing key. Throws KvError.
  async #sendTo(node, call) {
    const prefersOld = performance.now() < this.#refusedAt[node] + OLD_TOKEN_MS;
    const [first, second] = prefersOld ? this.#tokens.toReversed() : this.#tokens;
    try {
      return await this.#sendWith(first, node, call);
    } catch (error) {
      if (error.status !== 401 || !second) throw error;
      this.#refusedAt[node] = prefersOld ? -Infinity : performance.now();
      if (call.isSpent) throw error;
      return this.#sendWith(second, node, call);
    }
  }

  async #sendWith(token, node, call) {
    const { request, namespace, linearizable, isWrite } = call;
    const url = this.#urls[node];
    const headers = new Headers(request.method === "GET" ? undefined : request.headers);
    if (call.bytes) headers.delete("Content-Length"); // see `bodyOf`
    headers.set("Authorization", `Bearer ${token}`);
    headers.set("X-KV-Namespace", namespace);
    const own = isWrite || linearizable ? "" : this.#versionFor(namespace);
    if (own) headers.set("KV-Min-Version", own);
    if (linearizable && !isWrite) headers.set("KV-Consistency", "linearizable");
    const earlier = this.#written.newest;
    let isSent = false;
    let response;
    try {
      if (this.#plain.needsCheck(node)) {
        await this.#unlessSilent(node, this.#plain.require(node, TIMEOUT_MS), TIMEOUT_MS);
      }
      // workerd has one error for a refused connection and for a lost one. So only a probe can
      // show that a node has stopped without making the outcome of the write unknown.
      if (isWrite && !(await this.#unlessSilent(node, healthAt(url), TIMEOUT_MS))) {
        throw new Error("no node answers there");
      }
      [isSent, call.isSpent] = [true, call.isStreamed];
      const target = withLeastTtl(request.url).replace(/^\w+:\/\/[^/?]*\/?/, () => `${url}/`);
      const init = { method: request.method, headers, body: bodyOf(call), redirect: "manual" };
      const sizeMs = largeMs(call.isStreamed ? 25 * 2 ** 20 : (call.bytes?.byteLength ?? 0));
      const responding = this.#plain.noting(node, fetchWhole(target, init));
      response = await this.#unlessSilent(node, responding, TIMEOUT_MS + sizeMs);
    } catch (cause) {
      this.#addresses.noteFailure(node, { isRefusal: false });
      const prefix = cause instanceof KvError ? "" : `no answer from ${url}: `;
      const message = prefix + cause.message;
      if (isWrite && isSent) throw unknown(`${MAY_BE_APPLIED}: ${message}`);
      throw new KvError("unreachable", message, { retryable: true });
    }
    const { status, ok } = response;
    const version = response.headers.get("KV-Version");
    if ((ok || status === 404) && isResultOfNode(request.method, response.headers)) {
      this.#addresses.noteAnswer(node, lagOf(response.headers));
      const isLast = this.#written.newest === earlier;
      if (isWrite) this.#written.note(version, namespace, isLast);
      return response;
    }
    const error = await this.#errorOf(node, response, isWrite);
    if (!own || status !== 400 || !error.message.includes(VERSION_LOST)) throw error;
    this.#written.forget(own);
    return this.#sendWith(token, node, call);
  }

  // Return the error for a response, and record what it shows about the address.
  async #errorOf(node, response, isWrite) {
    const { status, statusText, headers } = response;
    // A node has this header. If it has refused the request before it knew its protocol, it says
    // that in JSON. Any other answer may come from a proxy that had forwarded the write.
    const text = await this.#unlessSilent(node, response.text(), TIMEOUT_MS).catch(() => "");
    const applied = headers.get("KV-Applied") ?? errorIn(text)?.applied;
    const isOfNode = applied !== undefined;
    const retryable = !isOfNode || status === 429 || status >= 500;
    const isUnknown = isWrite && applied !== "no";
    let message = `${this.#urls[node]} answered ${status} ${statusText}`;
    if (isOfNode) {
      message = errorIn(text)?.message ?? (text || statusText); // a proxy may replace the phrase
      this.#addresses.noteAnswer(node, lagOf(headers));
    }
    if (retryable) this.#addresses.noteFailure(node, { isRefusal: isOfNode && !isUnknown });
    if (isUnknown) return unknown(applied ? message : `${MAY_BE_APPLIED}: ${message}`);
    const retryAfterSeconds = Number(headers.get("Retry-After")) || 0;
    const details = { status: isOfNode ? status : 502, retryable, retryAfterSeconds };
    return new KvError("refused", message, details);
  }

  // Wait for some work of a node. Throw when the node has become silent, or the time is over.
  async #unlessSilent(node, work, limitMs) {
    let timer;
    let isWaiting = true;
    const silence = new Promise((_, reject) => {
      const deadline = performance.now() + limitMs;
      const look = async () => {
        await this.#addresses.choose([node], {}); // probes the node if it has not answered lately
        if (this.#addresses.isSilent(node)) reject(new Error("it is silent"));
        if (performance.now() >= deadline) reject(new Error(`silent for ${limitMs / 1000} s`));
        if (!isWaiting) return;
        this.#addresses.noteRequest(node);
        timer = setTimeout(look, LATE_MS);
      };
      timer = setTimeout(look, LATE_MS);
    });
    try {
      return await Promise.race([work, silence]);
    } finally {
      isWaiting = false;
      clearTimeout(timer);
    }
  }
}

// On Cloudflare, the clock stands still while a Worker computes, but in workerd it runs. So a TTL
// of 60 s can become 59 on its way through a Date. That failed 3 of 300 logins with OpenAuth.
function withLeastTtl(url) {
  return url.replace(/(?<=[?&]expiration_ttl=)59(?=&|$)/, "60");
}

// Another program at the address may also answer with 200 or 404.
function isResultOfNode(method, headers) {
  if (method === "POST") return headers.get("Content-Type")?.startsWith("application/json");
  return headers.has(method === "GET" ? "CF-Cache-Status" : "KV-Version");
}

function unknown(message) {
  return new KvError("outcome_unknown", message, { applied: "unknown" });
}

// workerd itself repeats a request without a body when its connection breaks. A stream counts as a
// body, even an empty one.
function bodyOf({ request, isWrite, isStreamed, bytes }) {
  if (isStreamed) return request.body;
  const isEmpty = isWrite && bytes.byteLength === 0;
  return isEmpty ? new ReadableStream({ pull: (controller) => controller.close() }) : bytes;
}

// Read a small response to its end, so that another node can answer if this one stops within it.
async function fetchWhole(url, init) {
  const response = await fetch(url, init);
  const length = Number(response.headers.get("Content-Length") ?? Infinity);
  if (length <= WITH_HEAD_BYTES || length > BUFFERED_BYTES_MAX || !response.body) return response;
  return new Response(await response.arrayBuffer(), response);
}

// The application gets the reason phrase as the text of its exception.
function failure(status, message) {
  return new Response(null, { status, statusText: message.replace(/[^ -~]/g, "?") });
}

export default {
  fetch(request, env, { props }) {
    cluster ??= new Cluster(env.CLUSTER);
    return cluster.serve(request, props);
  },
};

// For the parent process. An answer also shows that workerd runs, and that no request blocks it.
export const control = {
  fetch(_request, env) {
    cluster ??= new Cluster(env.CLUSTER);
    return Response.json(cluster.versions);
  },
};
