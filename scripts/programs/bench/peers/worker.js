// GET /?keys=N&gets=M reads M random ones of N keys, one after the other. PUT /?keys=N writes all.
// The keys and the sizes of the values are those of templates.py.
const key = (number) => `user:${number}/café`;

export default {
  async fetch(request, { KV }) {
    const asked = new URL(request.url).searchParams;
    const keys = Number(asked.get("keys"));
    for (let number = 0; request.method === "PUT" && number < keys; number++) {
      await KV.put(key(number), "v".repeat(100 + (number % 201)));
    }
    for (let left = Number(asked.get("gets")); left > 0; left--) {
      const value = await KV.get(key(Math.floor(Math.random() * keys)));
      if (value === null) return new Response("a key is missing", { status: 500 });
    }
    // Miniflare compresses a response without this header, and then omits its length.
    return new Response("done", { headers: { "Content-Encoding": "identity" } });
  },
};
