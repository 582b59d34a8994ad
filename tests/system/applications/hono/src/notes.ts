import { Hono } from "hono";
import { bearerAuth } from "hono/bearer-auth";

export const notes = new Hono();

notes.get("/:name", async (c) => {
  const text = await c.env.NOTES.get(c.req.param("name"));
  return text === null ? c.notFound() : c.text(text);
});

notes.put("/:name", bearerAuth({ verifyToken: (key, c) => key === c.env.API_KEY }), async (c) => {
  const expirationTtl = Number(c.req.query("seconds") ?? 86400);
  await c.env.NOTES.put(c.req.param("name"), c.req.raw.body, { expirationTtl });
  return c.body(null, 204);
});
