// A static site: the key is the path of a file, and `upload` stores its hash as metadata.
//
//   GET /                  index.html
//   GET /style.css         with Content-Type and ETag

const KEY_BYTES_MAX = 512; // a longer key is an error
const TYPES = {
  ".html": "text/html; charset=utf-8",
  ".css": "text/css; charset=utf-8",
  ".js": "text/javascript; charset=utf-8",
  ".mjs": "text/javascript; charset=utf-8",
  ".txt": "text/plain; charset=utf-8",
  ".json": "application/json",
  ".pdf": "application/pdf",
  ".wasm": "application/wasm",
  ".xml": "application/xml",
  ".gif": "image/gif",
  ".jpeg": "image/jpeg",
  ".jpg": "image/jpeg",
  ".png": "image/png",
  ".svg": "image/svg+xml",
  ".webp": "image/webp",
  ".mp4": "video/mp4",
};

export default {
  async fetch(request, env) {
    if (request.method !== "GET" && request.method !== "HEAD") {
      return new Response(null, { status: 405, headers: { Allow: "GET, HEAD" } });
    }
    const path = decoded(new URL(request.url).pathname.slice(1));
    const key = path === "" || path.endsWith("/") ? `${path}index.html` : path;
    const fits = new TextEncoder().encode(key).length <= KEY_BYTES_MAX;
    const { value, metadata } = fits ? await env.SITE.getWithMetadata(key, "stream") : {};
    if (!value) return new Response("page not found", { status: 404 });
    const headers = {
      "Content-Type": TYPES[/\.\w+$/.exec(key.toLowerCase())?.[0]] ?? "application/octet-stream",
      "Cache-Control": "no-cache",
    };
    // A page from `kvp2p put` has no hash. It gets no ETag, and is sent whole each time.
    if (/^[0-9a-f]{64}$/.test(metadata?.sha256)) headers.ETag = `"${metadata.sha256}"`;
    if (headers.ETag && request.headers.get("If-None-Match")?.includes(headers.ETag)) {
      await value.cancel();
      return new Response(null, { status: 304, headers });
    }
    return new Response(value, { headers });
  },
};

// Returns the path unchanged if it is not valid percent-encoding.
function decoded(path) {
  try {
    return decodeURIComponent(path);
  } catch {
    return path;
  }
}
