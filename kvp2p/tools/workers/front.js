// The Worker that has the visitors' connections, in a workerd of its own that outlives all
// releases. It passes each request to the release in the present slot. Like Cloudflare's network,
// it sets the headers with the visitor's address, and removes forged ones.
//
// Keeps true: a forwarded header counts only if the operator has said that there is a proxy.

// Of Cloudflare's headers, a page sends only that of Turnstile. X-Forwarded-Host never counts: most
// proxies pass on what the visitor has sent.
const FORGEABLE = /^(cf-(?!turnstile-)|x-forwarded-(?!for$)|forwarded$|true-client-ip$)/;
const HOST = /^([\w.-]+|\[[\da-f:.]+\])(:\d{1,5})?$/i;

let chosenSlot = null;
let hasWarned = false;

// Once only, because any visitor can send this header.
function warnOfIgnoredProxy(headers) {
  if (hasWarned || headers.get("X-Forwarded-Proto") !== "https") return;
  hasWarned = true;
  console.warn(
    "Warning: a request has X-Forwarded-Proto: https, but the application sees http:, so its " +
      "checks of origins may fail. If only a proxy can reach this port, add --behind-proxy.",
  );
}

export default {
  async fetch(original, env) {
    // workerd joins the host and the path. So the host `a/admin?` would pass the rules of a proxy.
    const host = original.headers.get("Host") ?? "";
    if (!HOST.test(host) || original.url.split("/")[2] !== host || !URL.canParse(original.url)) {
      return new Response("The host or the path is invalid\n", { status: 400 });
    }
    if (!env.IS_BEHIND_PROXY) warnOfIgnoredProxy(original.headers);
    const request = new Request(original);
    const { headers } = request;
    for (const name of original.headers.keys()) {
      if (FORGEABLE.test(name)) headers.delete(name);
    }
    // The proxy has added the last address. The visitor may have sent the earlier ones.
    const last = env.IS_BEHIND_PROXY && headers.get("X-Forwarded-For")?.split(",").at(-1).trim();
    const address = last || original.cf.clientIp.replace(/^\[?(::ffff:)?|\]?:\d+$/g, "");
    for (const name of ["CF-Connecting-IP", "X-Real-IP", "X-Forwarded-For"]) {
      headers.set(name, address);
    }
    headers.set("X-Forwarded-Proto", request.url.startsWith("https:") ? "https" : "http");
    const slot = chosenSlot ?? env.FIRST_SLOT;
    if (!slot) return new Response("No release runs\n", { status: 503 });
    try {
      return await env[slot].fetch(request);
    } catch {
      return new Response("The release has not answered\n", { status: 502 });
    }
  },
};

// For the parent process: `slot` gets the requests from now on. "" is none.
export const control = {
  fetch(request, env) {
    const query = new URL(request.url).searchParams;
    if (query.get("password") === env.PASSWORD) chosenSlot = query.get("slot");
    return Response.json({});
  },
};
