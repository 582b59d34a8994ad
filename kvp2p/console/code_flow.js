// Signs a person in at the issuer of a trust rule: the code flow with PKCE (RFC 7636, 2015).
//
// Keeps true: a code goes to a member only from the tab that has begun the flow, only once, and
// only for the rule that the person has chosen. The member checks `iss` (RFC 9207, 2022).
// The issuer sends the browser back to the console's own address, with its answer in the query.

import { request, signInBy, STORED } from "./session.js";

const PENDING = `${STORED} flow`; // also the name of the channel between tabs
const REDIRECT_URI = new URL(".", import.meta.url).href;
const FOREIGN = "this answer belongs to no sign-in that you have begun in this tab; sign in again";
const OVERLOAD_MS_MAX = 30_000; // guess; a code soon expires

// Leave for the issuer. `finishFlow` continues when the browser returns.
export async function beginFlow(rule) {
  const { url, ...flow } = await newFlow(rule);
  sessionStorage.setItem(PENDING, JSON.stringify({ ...flow, hash: location.hash }));
  location.assign(url);
}

// Remove an issuer's answer from the address bar and the tab's history, and return it, or null.
export function takeAnswer() {
  const answer = Object.fromEntries(new URLSearchParams(location.search));
  if (!("code" in answer || "error" in answer)) return null;
  history.replaceState(null, "", location.pathname);
  return answer;
}

// Sign in, on the page that the person had wanted. Resolves to false if another tab does so.
export async function finishFlow(answer) {
  const flow = JSON.parse(sessionStorage.getItem(PENDING));
  if (flow && flow.state === answer.state) {
    sessionStorage.removeItem(PENDING);
    history.replaceState(null, "", location.pathname + flow.hash);
    await redeem(flow, answer);
    return true;
  }
  const locks = await navigator.locks?.query();
  if (!locks?.held.some(({ name }) => name === answer.state)) throw new Error(FOREIGN);
  new BroadcastChannel(PENDING).postMessage(answer);
  return false;
}

// Sign in through a second tab, so that this page stays as it is. Waits until `signal` aborts.
// The issuer's pages get no handle of this tab. A lock tells the second tab that this one waits.
export async function runFlowBeside(rule, signal) {
  const { url, ...flow } = await newFlow(rule);
  const channel = new BroadcastChannel(PENDING);
  const answered = (resolve, reject) => {
    signal.throwIfAborted();
    signal.addEventListener("abort", () => reject(signal.reason));
    channel.onmessage = ({ data }) => data.state === flow.state && resolve(data);
    open(url, "_blank", "noopener");
  };
  const answer = navigator.locks.request(flow.state, () => new Promise(answered));
  await redeem(flow, await answer.finally(() => channel.close()));
}

async function newFlow(rule) {
  const terms = await askPatiently("GET", rule);
  const [state, verifier] = [randomText(), randomText()];
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier));
  const url = new URL(terms.authorization_endpoint); // members accept only HTTPS
  const query = {
    response_type: "code",
    client_id: terms.client_id,
    scope: terms.scope,
    redirect_uri: REDIRECT_URI,
    state,
    code_challenge: base64Url(digest),
    code_challenge_method: "S256",
  };
  for (const [name, value] of Object.entries(query)) url.searchParams.set(name, value);
  return { url, rule, state, verifier };
}

async function redeem({ rule, verifier }, { code, iss, error, error_description: description }) {
  if (error !== undefined) {
    const why = description ? `${description} (${error})` : error;
    throw new Error(`the provider of ${rule} has not signed you in: ${why.slice(0, 300)}`);
  }
  const body = new URLSearchParams({
    grant_type: "authorization_code",
    code,
    code_verifier: verifier,
    redirect_uri: REDIRECT_URI,
    ...(iss && { iss }),
  });
  // Like a read, it needs no warning if its outcome is unknown: no client has that token.
  const issued = await askPatiently("POST", rule, { body, isRead: true }).catch((cause) => {
    const why = cause.message.replace(/^the JWT is refused, because its /, "your ");
    throw new Error(`you cannot sign in with ${rule}: ${why}`);
  });
  await signInBy(rule, issued);
}

// All people of an office may share one address, and so its share of the member's places.
// A member that answers `overloaded` has normally not spent the code.
async function askPatiently(method, rule, options) {
  const givesUpAt = performance.now() + OVERLOAD_MS_MAX;
  for (;;) {
    try {
      return await request(method, `/sign-in/${encodeURIComponent(rule)}`, options);
    } catch (error) {
      if (error.code !== "overloaded" || performance.now() >= givesUpAt) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, 500 + 1_000 * Math.random()));
  }
}

function randomText() {
  return base64Url(crypto.getRandomValues(new Uint8Array(32)));
}

function base64Url(bytes) {
  const text = btoa(String.fromCharCode(...new Uint8Array(bytes)));
  return text.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}
