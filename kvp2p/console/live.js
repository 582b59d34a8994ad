// Keeps pages up to date. A hidden tab asks nothing and holds no connection: a browser opens only
// six connections to a port, for all tabs together.

import { noticeEndOfToken, session } from "./session.js";

const REFRESH_PAUSE_MS = 250; // under constant writes, a view is loaded this often
const WATCH_PAUSE_MS = 2_000; // between the failure of a watch and the next attempt

// Return a function that runs `load`. All calls during a run cause one more run, after a pause.
// Errors appear in `problem` until a run succeeds.
export function refresher(load, problem, signal) {
  let running = null;
  let isWanted = false;
  async function run() {
    while (isWanted && !signal.aborted) {
      isWanted = false;
      await load().then(problem.clear, problem.show);
      await sleep(REFRESH_PAUSE_MS);
    }
    running = null;
  }
  return () => {
    isWanted = true;
    if (!signal.aborted) running ??= run();
  };
}

// Run `load` now, and again after each `ms`. Returns a function that runs it at once.
export function poll(load, ms, problem, signal) {
  const refresh = refresher(load, problem, signal);
  whileVisible(signal, (visible) => {
    const timer = setInterval(refresh, ms);
    visible.addEventListener("abort", () => clearInterval(timer));
    refresh();
  });
  return refresh;
}

// Like `poll`, for a load whose cost grows with the cluster. It takes at most a fifth of the time.
export function pacedPoll(load, ms, problem, signal) {
  let nextAt = 0;
  async function paced() {
    await sleep(nextAt - performance.now());
    const began = performance.now();
    await load().finally(() => (nextAt = performance.now() + 4 * (performance.now() - began)));
  }
  return poll(paced, ms, problem, signal);
}

// Call `onChange(key)` for each change under a prefix, and `onChange(null)` whenever any key may
// have changed. `onState` gets whether the watch is connected.
export function watch(namespace, prefix, signal, onChange, onState = () => {}) {
  whileVisible(signal, async (visible) => {
    const onBreak = () => onState(false);
    const options = { prefix, skipExisting: true, signal: visible, onBreak };
    while (!visible.aborted) {
      try {
        for await (const event of session.client.watch(namespace, options)) {
          if (event.type === "ready") onState(true);
          onChange(event.key ?? null);
        }
      } catch (error) {
        noticeEndOfToken(error);
        onState(false);
        onChange(null); // loading the view shows the reason, such as a deleted namespace
        await sleep(WATCH_PAUSE_MS);
      }
    }
  });
}

// Call `start` each time the tab becomes visible, with a signal that aborts when it is hidden.
function whileVisible(signal, start) {
  let visible;
  const update = () => {
    visible?.abort();
    if (document.hidden || signal.aborted) return;
    visible = new AbortController();
    start(visible.signal);
  };
  document.addEventListener("visibilitychange", update, { signal });
  signal.addEventListener("abort", update);
  update();
}

// Return a controller that also aborts with `signal`.
export function partOf(signal) {
  const part = new AbortController();
  signal.addEventListener("abort", () => part.abort(), { signal: part.signal });
  return part;
}

function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
