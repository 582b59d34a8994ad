// The Worker that has the visitors' connections, in a workerd of its own that outlives all
// releases. It passes each request to the release in the present slot. Like Cloudflare's network,
// it sets the headers with the visitor's address, and removes forged ones.
//
// Keeps true: a forwarded header counts only if the operator has said that there is a proxy.

const OF_CLOUDFLARE = /^cf-(connecting-|ip|pseudo-|access-auth|region|ray|visitor|worker)/;
// X-Forwarded-Host never counts: most proxies pass on what the visitor has sent.
const FORGEABLE = /^(x-forwarded-(?!for$)|forwarded$|true-client-ip$)/;

let chosenSlot = null;

export default {
  async fetch(original, env) {
    const request = new Request(original);
    const { headers } = request;
    for (const name of original.headers.keys()) {
      if (OF_CLOUDFLARE.test(name) || FORGEABLE.test(name)) headers.delete(name);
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

// For the parent process: `?slot=` names the slot that gets the requests from now on, or none.
export const control = {
  fetch(request) {
    chosenSlot = new URL(request.url).searchParams.get("slot") ?? chosenSlot;
    return Response.json({});
  },
};
