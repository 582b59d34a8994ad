// The token, and the requests to the node. The token is kept only in sessionStorage, so it is gone
// when the tab closes.

import { Client, KvError } from "../kvp2p.js";

// A proxy may serve the node under a path, and other clusters under other paths.
const BASE = new URL("..", import.meta.url).href.slice(0, -1);
const STORED = `kvp2p.token ${BASE}`;
const TIMEOUT_MS = 15_000; // a node needs at most 6 s for a write

export const session = {
  secret: sessionStorage.getItem(STORED),
  node: null, // the response to /healthz
  token: null, // this and `may` come from /admin/v1/self
  may: null,
  writable: null, // the ids and titles of namespaces, if the token may write only some
  client: null, // for keys and values
};

export async function signIn(secret) {
  if (!/^[!-~]+$/.test(secret)) throw new Error("this is not a token; tokens begin with kv_");
  const { token, may, namespaces } = await request("GET", "/admin/v1/self", { secret });
  const client = new Client({ url: BASE, token: secret, retrySeconds: 3 });
  Object.assign(session, { secret, token, may, client, node: await request("GET", "/healthz") });
  const ids = token.only_in?.write;
  const titles = namespaces.filter(({ id }) => ids?.includes(id)).map(({ title }) => title);
  session.writable = ids && [...ids, ...titles];
  sessionStorage.setItem(STORED, secret);
}

export function signOut(reason = "") {
  sessionStorage.removeItem(STORED);
  Object.assign(session, { secret: null, token: null, may: null, client: null });
  dispatchEvent(new CustomEvent("signedout", { detail: reason }));
}

// Return `session.may` for the namespace with this id or title.
export function rightsIn(name) {
  const { may, writable } = session;
  return { ...may, write: may.write && (writable?.includes(name) ?? true) };
}

// Return the prefixes whose lists together have all keys with `prefix` that the token may use.
export function allowedPrefixes(prefix) {
  const own = session.token.prefixes ?? [];
  if (own.length === 0 || own.some((start) => prefix.startsWith(start))) return [prefix];
  const isNested = (start) => own.some((other) => other !== start && start.startsWith(other));
  return [...new Set(own)].filter((start) => start.startsWith(prefix) && !isNested(start)).sort();
}

// Sign out if an error says that the token was revoked or has expired.
export function noticeEndOfToken(error) {
  if (error.code === "unauthorized" && session.token) signOut(error.message);
}

// Send a request below /admin/v1. With `at`, only the node with that id answers it, whichever node
// a load balancer chooses.
export function admin(method, path, { body, at, signal } = {}) {
  const prefix = at ? `nodes/${at}/` : "";
  return request(method, `/admin/v1/${prefix}${path}`, { body, signal, secret: session.secret });
}

export function flagsUrl(namespace, base = BASE) {
  return `${base}/flags/${encodeURIComponent(namespace)}`;
}

export function evaluateFlags(namespace, context, signal) {
  const options = { body: { context }, signal, secret: session.secret, isRead: true };
  return request("POST", `${flagsUrl(namespace, "")}/ofrep/v1/evaluate/flags`, options);
}

// Errors have the same form as those of the client. No request is sent twice [I10].
async function request(method, path, { body, secret, signal, isRead = method === "GET" } = {}) {
  const lost = (reason) =>
    isRead
      ? new KvError("node_unreachable", reason)
      : new KvError("outcome_unknown", reason, { applied: "unknown" });
  let response, text;
  try {
    response = await fetch(BASE + path, {
      method,
      headers: secret ? { Authorization: `Bearer ${secret}` } : {},
      body: body && JSON.stringify(body),
      signal: AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), ...(signal ? [signal] : [])]),
    });
    text = await response.text();
  } catch {
    signal?.throwIfAborted();
    throw lost(`the node at ${location.host} does not answer`);
  }
  if (response.status === 204) return null;
  const isJson = response.headers.get("Content-Type") === "application/json";
  const answer = isJson ? JSON.parse(text) : {};
  if (response.ok && isJson) return answer;
  if (answer.errorCode) {
    const code = response.status === 401 ? "unauthorized" : answer.errorCode;
    throw new KvError(code, answer.errorDetails);
  }
  if (!answer.error) throw lost(`${location.host} answered ${response.status}, unlike a node`);
  const { code, message, ...details } = answer.error;
  throw new KvError(code, message, { ...details, status: response.status });
}
