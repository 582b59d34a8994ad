// The token, and the requests to the node. The token is kept only in sessionStorage, so it is gone
// when the tab closes.

import { Client, KvError } from "../kvp2p.js";
import { parseExact } from "./keys/values.js";

// A proxy may serve the node under a path, and other clusters under other paths.
const BASE = new URL("..", import.meta.url).href.slice(0, -1);
export const STORED = `kvp2p.token ${BASE}`;
const STORED_RULE = `${STORED} rule`;
const TIMEOUT_MS = 15_000; // a node needs at most 6 s for a write
const FRESH_MS_MAX = 12_000; // a member may lack a new token for so long; guess, below TIMEOUT_MS
const FRESH_PAUSE_MS = 250;
const PLAIN_ALLOWED_MS = 5_000; // client/plain_http.py has the reasons

export const session = {
  secret: sessionStorage.getItem(STORED),
  rule: sessionStorage.getItem(STORED_RULE), // the trust rule by which this tab has got the token
  node: null, // the response to /healthz
  token: null, // this and `may` come from /admin/v1/self
  may: null,
  writable: null, // the ids and titles of namespaces, if the token may write only some
  namespaces: [], // those that the token could list when it signed in
  client: null, // for keys and values
};

let fresh = { secret: null, until: 0 };
let plainAllowedUntil = -Infinity;

// A load balancer may choose a member that does not know a new token yet. So repeat the requests
// that a node refuses with 401 [I10]. Replacing `fetch` also covers those of the client.
const fetchOnce = fetch;
globalThis.fetch = async (url, options) => {
  for (;;) {
    const response = await fetchOnce(url, options);
    if (response.status !== 401 || Date.now() >= fresh.until) return response;
    const authorization = new Headers(options.headers).get("Authorization");
    if (authorization !== `Bearer ${fresh.secret}`) return response;
    const answer = await response.clone().json().catch(() => null);
    if (answer?.error?.applied !== "no" && !answer?.errorCode) return response;
    await new Promise((resolve) => setTimeout(resolve, FRESH_PAUSE_MS));
  }
};

// Use the token that a member has just issued for a trust rule.
export function signInBy(rule, { access_token: secret, expires_in: seconds }) {
  fresh = { secret, until: Date.now() + Math.min(FRESH_MS_MAX, seconds * 500) };
  return signIn(secret, rule);
}

export async function signIn(secret, rule = null) {
  if (!/^[!-~]+$/.test(secret)) throw new Error("this is not a token; tokens begin with kv_");
  const { token, may, namespaces } = await request("GET", "/admin/v1/self", { secret });
  // An open page keeps its client when the person signs in again.
  const client = new Client({ url: BASE, token: () => session.secret ?? secret, retrySeconds: 3 });
  const node = await request("GET", "/healthz");
  Object.assign(session, { secret, rule, token, may, namespaces, client, node });
  const ids = token.only_in?.write;
  const titles = namespaces.filter(({ id }) => ids?.includes(id)).map(({ title }) => title);
  session.writable = ids && [...ids, ...titles];
  sessionStorage.setItem(STORED, secret);
  if (rule) sessionStorage.setItem(STORED_RULE, rule);
  else sessionStorage.removeItem(STORED_RULE);
}

export function signOut(reason = "") {
  sessionStorage.removeItem(STORED);
  sessionStorage.removeItem(STORED_RULE);
  Object.assign(session, { secret: null, rule: null, token: null, may: null, client: null });
  dispatchEvent(new CustomEvent("signedout", { detail: reason }));
}

// Sign out, and revoke the token if this tab has got it by a rule. A pasted one has other users.
export async function signOutAndRevoke() {
  const { secret, rule, token } = session;
  signOut();
  if (!rule) return;
  await request("DELETE", `/admin/v1/tokens/${token.id}`, { secret }).catch((error) => {
    if (error.code !== "unauthorized") throw error;
  });
}

// Return `session.may` for the namespace with this id or title, and the token's `writePrefixes`
// there, if it has some.
export function rightsIn(name) {
  const { may, writable, namespaces, token } = session;
  const id = namespaces.find(({ title }) => title === name)?.id ?? name;
  const writePrefixes = Object.entries(token.write_prefixes ?? {}).find(([at]) => at === id)?.[1];
  return { ...may, write: may.write && (writable?.includes(name) ?? true), writePrefixes };
}

// Return whether the token may write a key that it can read, in the namespace with this id.
export function mayWriteKey(id, key) {
  const { write, writePrefixes } = rightsIn(id);
  return write && (writePrefixes?.some((prefix) => key.startsWith(prefix)) ?? true);
}

// Return the prefixes whose lists together have all keys with `prefix` that the token may use.
export function allowedPrefixes(prefix) {
  const own = session.token.prefixes ?? [];
  if (own.length === 0 || own.some((start) => prefix.startsWith(start))) return [prefix];
  const isNested = (start) => own.some((other) => other !== start && start.startsWith(other));
  return [...new Set(own)].filter((start) => start.startsWith(prefix) && !isNested(start)).sort();
}

// Report it if an error says that the token was revoked or has expired. Just after a sign-in, such
// an error is about the token before.
export function noticeEndOfToken(error) {
  const isFresh = session.secret === fresh.secret && Date.now() < fresh.until;
  if (error.code !== "unauthorized" || !session.token || isFresh) return;
  dispatchEvent(new CustomEvent("tokenended", { detail: error.message }));
}

// Send a request below /admin/v1. With `at`, only the node with that id answers it, whichever node
// a load balancer chooses.
export function admin(method, path, { body, at, signal, linearizable } = {}) {
  const prefix = at ? `nodes/${at}/` : "";
  const headers = linearizable ? { "KV-Consistency": "linearizable" } : {};
  const options = { body, headers, signal, secret: session.secret };
  return request(method, `/admin/v1/${prefix}${path}`, options);
}

export function flagsUrl(namespace, base = BASE) {
  return `${base}/flags/${encodeURIComponent(namespace)}`;
}

export function evaluateFlags(namespace, context, signal) {
  return evaluate(namespace, "ofrep/v1/evaluate/flags", { context }, signal);
}

// Evaluate a flag that is not stored. `text` is its JSON, which reaches the node as it is.
export function tryFlag(namespace, key, text, context, signal) {
  const body = new Blob([`{"flag":${text},"context":${JSON.stringify(context)}}`]);
  return evaluate(namespace, `try/${encodeURIComponent(key)}`, body, signal);
}

function evaluate(namespace, path, body, signal) {
  const options = { body, signal, secret: session.secret, isRead: true, parse: parseExact };
  return request("POST", `${flagsUrl(namespace, "")}/${path}`, options);
}

// Errors have the same form as those of the client. No change is applied twice [I10].
export async function request(method, path, options = {}) {
  const { body, secret, signal, isRead = method === "GET", parse = JSON.parse } = options;
  const lost = (reason) =>
    isRead
      ? new KvError("node_unreachable", reason)
      : new KvError("outcome_unknown", reason, { applied: "unknown" });
  const isEncoded = body instanceof URLSearchParams || body instanceof Blob;
  // Browsers call HTTPS and loopback secure. The node may have been restarted to refuse all else.
  if (!isSecureContext && path !== "/healthz" && performance.now() >= plainAllowedUntil) {
    await request("GET", "/healthz", { signal });
  }
  let response, text;
  try {
    response = await fetch(BASE + path, {
      method,
      headers: { ...options.headers, ...(secret && { Authorization: `Bearer ${secret}` }) },
      redirect: "manual", // a browser would send a change again, or show a GET as its success
      body: isEncoded ? body : body && JSON.stringify(body),
      signal: AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), ...(signal ? [signal] : [])]),
    });
    text = await response.text();
  } catch {
    plainAllowedUntil = -Infinity;
    signal?.throwIfAborted();
    throw lost(`the node at ${location.host} does not answer`);
  }
  if (response.ok) plainAllowedUntil = performance.now() + PLAIN_ALLOWED_MS;
  if (response.status === 403) plainAllowedUntil = -Infinity;
  if (response.status === 204) return null;
  const isJson = response.headers.get("Content-Type") === "application/json";
  let answer;
  try {
    if (isJson) answer = parse(text);
  } catch {
    // The page of a proxy.
  }
  if (response.ok && answer) return answer;
  if (isRead && answer?.errorCode) {
    const code = response.status === 401 ? "unauthorized" : answer.errorCode;
    throw new KvError(code, answer.errorDetails);
  }
  // Other programs also have an "error". They may have passed a change on.
  if (!answer?.error?.applied) {
    throw lost(`${location.host} answered ${response.status || "with a redirect"}, unlike a node`);
  }
  const { code, message, ...details } = answer.error;
  throw new KvError(code, message, { ...details, status: response.status });
}
