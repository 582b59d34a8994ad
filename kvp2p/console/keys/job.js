// Work on many keys, in a dialog that shows the progress and can stop it.
//
// Keeps true: no write is sent twice. The last line counts every key: done, skipped, refused, of
// unknown outcome, or not sent [I10].

import { foot, openDialog } from "../dialogs.js";
import { el, fill } from "../dom.js";
import { count, number, shown } from "../format.js";
import { problemArea } from "../problems.js";
import { allowedPrefixes, session } from "../session.js";
import { button } from "../widgets.js";
import { RESERVED_PREFIX } from "./reserved_keys.js";

// A browser opens six connections to a port. Watches use two of them.
const WORKERS = 4;
// After this many failures the others would probably fail too, for example without a leader.
const FAILURES_MAX = 10;
const HOPELESS = new Set(["unauthorized", "forbidden", "namespace_not_found", "unreachable"]);

// Run `work(job)`. `verb` says what happens to a key: "deleted". Resolves when the dialog has
// closed, to whether all went well.
export async function runJob(title, verb, work) {
  const job = new Job(verb);
  const problem = problemArea();
  const result = el("div.content", { role: "status" });
  let isOver = false;
  const stop = button("Stop", () => (isOver ? dialog.close() : job.stop()));
  const parts = [job.progress, job.text, result, foot(problem, stop)];
  const { dialog, closed } = openDialog(title, el("div.content", {}, parts));
  const warn = (event) => event.preventDefault();
  dialog.oncancel = (event) => {
    if (!isOver) event.preventDefault();
    job.stop();
  };
  closed.then(() => job.stop());
  addEventListener("beforeunload", warn);
  await work(job).catch((error) => job.stop(error));
  removeEventListener("beforeunload", warn);
  isOver = job.text.hidden = job.progress.hidden = true;
  stop.textContent = "Close";
  fill(result, job.report());
  if (job.error) problem.show(job.error);
  const isComplete = job.isComplete;
  await closed;
  return isComplete;
}

class Job {
  progress = el("progress", { "aria-label": "Progress" });
  text = el("p", {}, "Starting …");
  notes = [];
  error = null;
  #stopping = new AbortController();
  stopped = this.#stopping.signal;
  #total = 0;
  #tally = { done: 0, skipped: 0, refused: 0, unknown: 0 };
  #failures = [];

  constructor(verb) {
    this.verb = verb;
  }

  get isComplete() {
    return !this.stopped.aborted && this.#failures.length === 0;
  }

  get hasWritten() {
    return this.#tally.done + this.#tally.unknown > 0;
  }

  // Requests that are on their way still end, so that their outcome is known.
  stop(error) {
    this.#stopping.abort();
    this.error ??= error;
  }

  // Return the keys of a selection. All are listed first, so the job never sees its own writes.
  keysOf(namespace, selection) {
    return keysOf(namespace, selection, this.stopped, (keys) => this.showFound(keys));
  }

  showFound(keys) {
    if (keys % 1_000 === 0) this.text.textContent = `Found ${count(keys, "key")} …`;
  }

  // Call `send` for each batch, which is a list of keys or of objects with a `key`. If `send`
  // returns a text, the batch was skipped for this reason.
  async each(batches, send) {
    this.#total = batches.reduce((sum, batch) => sum + batch.length, 0);
    this.progress.max = this.#total || 1;
    const waiting = batches.values();
    const work = async () => {
      for (const batch of waiting) {
        if (this.stopped.aborted) return;
        await this.#sendOne(batch, send);
        this.progress.value = this.#ended();
        this.text.textContent = `${number(this.#ended())} of ${count(this.#total, "key")}`;
      }
    };
    await Promise.all(Array.from({ length: WORKERS }, work));
  }

  async #sendOne(batch, send) {
    try {
      const reason = await send(batch);
      this.#tally[reason ? "skipped" : "done"] += batch.length;
      if (reason && !this.notes.includes(reason)) this.notes.push(reason);
    } catch (error) {
      const outcome = error.applied === "unknown" ? "unknown" : "refused";
      const first = shown(batch[0].key ?? batch[0]);
      const others = batch.length > 1 ? ` and ${number(batch.length - 1)} more` : "";
      this.#tally[outcome] += batch.length;
      this.#failures.push(`${first}${others}: ${outcome}, ${error.message}`);
      if (HOPELESS.has(error.code)) this.stop(error);
      if (this.#failures.length >= FAILURES_MAX) this.stop();
    }
  }

  #ended() {
    return Object.values(this.#tally).reduce((sum, count) => sum + count);
  }

  report() {
    const { done, ...others } = { ...this.#tally, "not sent": this.#total - this.#ended() };
    const parts = Object.entries(others).filter(([, keys]) => keys > 0);
    const first = `${number(done)} of ${count(this.#total, "key")} ${this.verb}`;
    const line = [first, ...parts.map(([name, keys]) => `${number(keys)} ${name}`)].join(", ");
    return [
      el("p", {}, el("strong", {}, `${line}.`)),
      this.notes.map((text) => el("p", {}, text)),
      this.#failures.length > 0 && el("ul", {}, this.#failures.map((text) => el("li", {}, text))),
    ];
  }
}

// Return the keys of a selection, or a part of them if `stopped` aborts. `onFound` gets each count.
// The keys in which commands keep their state count only if they are selected themselves.
export async function keysOf(namespace, selection, stopped, onFound) {
  const keys = [];
  const isWanted = (key, part) =>
    !key.startsWith(RESERVED_PREFIX) || part.startsWith(RESERVED_PREFIX);
  for (const { name, isPrefix } of allowedParts(selection)) {
    const found = isPrefix ? session.client.list(namespace.id, { prefix: name }) : [{ name }];
    for await (const key of found) {
      if (stopped.aborted) return keys;
      if (isWanted(key.name, name)) onFound(keys.push(key.name));
    }
  }
  return keys;
}

// Return the parts of a selection that the token may use.
export function allowedParts(selection) {
  return selection.flatMap((entry) =>
    entry.isPrefix ? allowedPrefixes(entry.name).map((name) => ({ name, isPrefix: true })) : entry,
  );
}

// Split items into batches for atomic writes. `bytesOf` returns Infinity for an item that must be
// sent alone.
export function batchesOf(items, bytesOf) {
  const [itemsMax, bytesMax] = [256, 192 * 1024];
  const batches = [];
  let bytes = Infinity;
  for (const item of items) {
    const own = bytesOf(item);
    bytes += own;
    if (bytes > bytesMax || batches.at(-1).length === itemsMax) {
      batches.push([]);
      bytes = own;
    }
    batches.at(-1).push(item);
  }
  return batches;
}

export function oneByOne(items) {
  return items.map((item) => [item]);
}
