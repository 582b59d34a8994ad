// A login as with OAuth. Each of its steps needs what the step before has written.

const steps = {
  async start(kv, id) {
    await kv.put(`verifier/${id}`, "secret", { expirationTtl: 600 });
    await kv.put(`state/${id}`, "open", { expirationTtl: 600, metadata: { back: "/cart" } });
    return "started";
  },
  async callback(kv, id) {
    const { value, metadata } = await kv.getWithMetadata(`state/${id}`, { cacheTtl: 60 });
    if (value === null) return "unknown state";
    await kv.put(`session/${id}`, await kv.get(`verifier/${id}`));
    await kv.delete(`state/${id}`);
    return `back to ${metadata.back}`;
  },
  async session(kv, id) {
    return [...(await kv.get([`state/${id}`, `session/${id}`])).values()];
  },
  async logout(kv, id) {
    await kv.delete(`session/${id}`);
    return "ended";
  },
  async sessions(kv, id) {
    return (await kv.list({ prefix: `session/${id}` })).keys.length;
  },
};

export default {
  async fetch(request, env) {
    const [, step, id] = new URL(request.url).pathname.split("/");
    return Response.json(await steps[step](env.KV, id).catch((error) => error.message));
  },
};
