// Stands before the application, and reads the rest of a request that it has answered early, such
// as an upload that gets a 401. Otherwise workerd closes the connection while the front is still
// sending, and the visitor gets a 502 instead of the answer.

const PART_BYTES = 65_536;
const SOON_MS = 50; // guess

export default {
  async fetch(request, { APPLICATION }) {
    if (!request.body) return APPLICATION.fetch(request);
    const length = request.headers.get("Content-Length");
    const pipe = length ? new FixedLengthStream(Number(length)) : new IdentityTransformStream();
    const { promise: answered, resolve: noteAnswer } = Promise.withResolvers();
    let isRead = false;
    const read = pass(request.body, pipe.writable.getWriter(), answered, () => (isRead = true));
    const response = await APPLICATION.fetch(new Request(request, { body: pipe.readable }));
    if (isRead) return response;
    // While the application streams a success, it may go on reading.
    if (response.status >= 300 || !response.body || (await endsSoon(response.clone().body))) {
      noteAnswer();
      await read;
    }
    return response;
  },
};

async function endsSoon(body) {
  const reader = body.getReader();
  const late = scheduler.wait(SOON_MS);
  for (let bytes = 0; bytes <= PART_BYTES; ) {
    const part = await Promise.race([reader.read(), late]);
    if (!part) break;
    if (part.done) return true;
    bytes += part.value.length;
  }
  reader.cancel().catch(() => {});
  return false;
}

// Read a body to its end. Pass its parts to the writer until the request is `answered`.
async function pass(body, writer, answered, onEnd) {
  const reader = body.getReader({ mode: "byob" });
  const unlessAnswered = (work) => Promise.race([work.catch(() => {}), answered]);
  let isPassing = true;
  answered.then(() => (isPassing = false));
  try {
    for (;;) {
      const { done, value } = await reader.read(new Uint8Array(PART_BYTES));
      if (done) break;
      if (isPassing) await unlessAnswered(writer.write(value));
    }
    onEnd();
    if (isPassing) return await unlessAnswered(writer.close());
  } catch {
    // The visitor has left.
  }
  writer.abort(new Error("Network connection lost.")).catch(() => {}); // a part is not the whole
}
