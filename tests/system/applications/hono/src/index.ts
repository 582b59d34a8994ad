import { Hono } from "hono";
import { notes } from "./notes";
import welcome from "./welcome.txt";

const app = new Hono();
app.get("/", (c) => c.text(welcome.replace("STAGE", c.env.STAGE)));
app.route("/notes", notes);

// The first count stays in the cache for an hour.
app.get("/count", async (c) => {
  const cached = await caches.default.match(c.req.raw);
  if (cached) return cached;
  const { keys } = await c.env.NOTES.list();
  const response = c.json(keys.length, 200, { "Cache-Control": "max-age=3600" });
  await caches.default.put(c.req.raw, response.clone());
  return response;
});

export default app;
