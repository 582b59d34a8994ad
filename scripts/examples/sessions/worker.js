// Sessions that expire one hour after their last use.
//
//   POST /login?name=ada   sets a cookie
//   GET /                  {"name": "ada", "visits": 2}
//   POST /logout           ends the session at once

const LIFETIME_S = 3600;

export default {
  async fetch(request, env) {
    const { pathname, searchParams } = new URL(request.url);
    if (request.method === "POST" && pathname === "/login") {
      const newSession = { name: searchParams.get("name") ?? "nobody", visits: 0 };
      return answer(env, crypto.randomUUID(), newSession);
    }
    const id = /(?:^|; )session=([0-9a-f-]{36})/.exec(request.headers.get("Cookie") ?? "")?.[1];
    const session = id && (await env.SESSIONS.get(id, "json"));
    if (!session) return Response.json({ error: "not logged in" }, { status: 401 });
    if (request.method === "POST" && pathname === "/logout") {
      await env.SESSIONS.delete(id);
      return Response.json({}, { headers: { "Set-Cookie": "session=; Path=/; Max-Age=0" } });
    }
    return answer(env, id, { ...session, visits: session.visits + 1 });
  },
};

// A binding has no conditional writes. So two visits at the same time may count as one, and a visit
// during the logout may renew the session. app.py avoids both.
async function answer(env, id, session) {
  await env.SESSIONS.put(id, JSON.stringify(session), { expirationTtl: LIFETIME_S });
  const cookie = `session=${id}; HttpOnly; SameSite=Lax; Path=/; Max-Age=${LIFETIME_S}`;
  return Response.json(session, { headers: { "Set-Cookie": cookie } });
}
