// Runs the function that a request names, and answers with its result and the release's name.
const NAME = "RELEASE_NAME";

const actions = {
  name: () => null,
  get: ({ KV }, key) => KV.get(key),
  put: ({ KV }, key, value) => KV.put(key, value),
  putStream: ({ KV }, key, value) =>
    KV.put(key, new Blob([value]).stream().pipeThrough(new TransformStream())), // has no length
  delete: ({ KV }, key) => KV.delete(key),
  list: async ({ KV }) => (await KV.list()).keys.map(({ name }) => name),
  getMany: async ({ KV }, keys) => Object.fromEntries(await KV.get(keys)),
  async getOften({ KV }, key, times) {
    for (let count = 0; count < times; count++) await KV.get(key);
  },
  // The first reads let the later one go directly to the node, if the write allowed that.
  async putAndGet(env, key, value) {
    await actions.getOften(env, key, 3);
    await env.KV.put(key, value);
    return env.KV.get(key);
  },
  async putAtOtherAndGet(env, key, value) {
    await actions.getOften(env, key, 3);
    await env.OTHER.put(key, value);
    return env.KV.get(key);
  },
  // Answers with an asset when the key `go` exists.
  async hold({ KV, ASSETS }, path) {
    await KV.put("holding", "");
    while ((await KV.get("go")) === null) await scheduler.wait(20);
    return (await ASSETS.fetch(`http://assets/${path}`)).text();
  },
  // Returns the name of the release that has filled the cache.
  async cached() {
    const url = "http://example.com/page";
    if (!(await caches.default.match(url))) {
      const headers = { "Cache-Control": "max-age=86400" };
      await caches.default.put(url, new Response(NAME, { headers }));
    }
    return (await caches.default.match(url)).text();
  },
  fetch: async (_env, url) => (await fetch(url)).status,
  async surroundings(env) {
    const texts = Object.entries(env).map(([name, value]) => [name, JSON.stringify(value)]);
    return { env: Object.fromEntries(texts), process: globalThis.process?.env ?? null };
  },
  loop() {
    for (;;);
  },
};

export default {
  async fetch(request, env) {
    const [action, ...values] = JSON.parse(new URL(request.url).searchParams.get("call"));
    if (action === "request") {
      const result = { url: request.url, headers: Object.fromEntries(request.headers) };
      return Response.json({ release: NAME, result });
    }
    if (action === "deny") return new Response("denied", { status: 401 });
    if (action === "ignore") return new Response("ignored");
    if (action === "echo") return new Response(request.body);
    try {
      return Response.json({ release: NAME, result: await actions[action](env, ...values) });
    } catch (error) {
      return Response.json({ release: NAME, error: error.message });
    }
  },
};
