// A Worker that runs the cases of binding_cases.py.
// GET /?case=NAME&ahead=SECONDS responds with {"gives": ...} or {"throws": message}.
// `ahead` is the offset of the leader's clock from the clock of this machine.
import cases from "./cases.js";

const TRIES = 4_000;

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

async function until(condition) {
  for (let tries = 0; tries < TRIES; tries++) {
    if (await condition()) return true;
    await sleep(5);
  }
  throw new Error(`still false after ${TRIES} tries: ${condition}`);
}

// Return the message with which a promise is rejected.
async function errorOf(promise) {
  try {
    await promise;
    return "no error";
  } catch (problem) {
    return problem.message;
  }
}

// The namespace at another node that has all earlier writes.
// Each call first writes a mark at the near node, and waits until the other node returns it.
function caughtUp(kv, other) {
  const ask = (method) => async (...options) => {
    const mark = crypto.randomUUID();
    await kv.put("~mark", mark);
    await until(async () => (await other.get("~mark")) === mark);
    return other[method](...options);
  };
  const methods = ["get", "getWithMetadata", "list"];
  return Object.fromEntries(methods.map((method) => [method, ask(method)]));
}

const tools = {
  until,
  errorOf,
  bytes: (buffer) => [...new Uint8Array(buffer)],
  text: (stream) => new Response(stream).text(),
  names: (page) => page.keys.map((key) => key.name),
  // A stream without a known length, which is sent in chunks.
  chunks: (...parts) =>
    new ReadableStream({
      type: "bytes",
      pull(controller) {
        const part = parts.shift();
        if (part === undefined) controller.close();
        else controller.enqueue(typeof part === "string" ? new TextEncoder().encode(part) : part);
      },
    }),
};

const plain = (_, value) => (value instanceof Map ? Object.fromEntries(value) : value);

export default {
  async fetch(request, { NEAR, FAR, EMPTY }) {
    const asked = new URL(request.url).searchParams;
    const act = cases[asked.get("case")];
    const now = () => Math.floor(Date.now() / 1000) + Number(asked.get("ahead"));
    let answer;
    try {
      const given = { kv: NEAR, far: caughtUp(NEAR, FAR), other: FAR, empty: EMPTY, now, ...tools };
      answer = { gives: (await act(given)) ?? null };
    } catch (problem) {
      answer = { throws: problem.message };
    }
    const headers = { "Content-Type": "application/json" };
    return new Response(JSON.stringify(answer, plain), { headers });
  },
};
