// The Worker that gets each request first. It does what Cloudflare's network does for the
// application: it sets the headers with the visitor's address, and removes forged ones.
//
// Keeps true: a forwarded header counts only if the operator has said that there is a proxy.

const OF_CLOUDFLARE = /^cf-(connecting-|ip|pseudo-|access-auth|region|ray|visitor|worker)/;
const OF_PROXIES = /^(x-forwarded-|forwarded$|true-client-ip$)/;

export default {
  async fetch(original, { APPLICATION, IS_BEHIND_PROXY }) {
    const request = new Request(original);
    const { headers } = request;
    for (const name of original.headers.keys()) {
      if (OF_CLOUDFLARE.test(name) || (!IS_BEHIND_PROXY && OF_PROXIES.test(name))) {
        headers.delete(name);
      }
    }
    // The proxy has added the last address. The visitor may have sent the earlier ones.
    const forwarded = headers.get("X-Forwarded-For")?.split(",").at(-1).trim();
    const address = forwarded || original.cf.clientIp.replace(/^\[?(::ffff:)?|\]?:\d+$/g, "");
    headers.set("CF-Connecting-IP", address);
    headers.set("X-Real-IP", address);
    headers.set("X-Forwarded-Proto", request.url.startsWith("https:") ? "https" : "http");
    try {
      return await APPLICATION.fetch(request);
    } catch (error) {
      console.error(`${request.method} ${new URL(request.url).pathname} has failed: ${error}`);
      return new Response("Internal Server Error", { status: 500 });
    }
  },
};
