// Reads the latest writes of a namespace, and asks the members who has made them.
//
// A *change* is one write: `{version, timeMs, keys, isRollout}`. Its `keys` are those of
// `listChanges`, without the reserved ones. A write of only reserved keys is no change.

import { RESERVED_PREFIX, ROLLOUT_KEY } from "../keys/reserved_keys.js";
import { session } from "../session.js";

const REQUEST_CHANGES_MAX = 100; // with authors, a node sends no more
const REQUESTS_MAX = 100; // of one search; guess: a few seconds
const LOGGED_WITHIN_MS = 2_000; // a write reaches the audit file after its commit; guess
const ASK_AGAIN_MS = 10_000; // after a member has not answered

// Return the `wanted` newest changes. A page may be empty, so the search may end with `hasGivenUp`.
export async function readChanges(namespace, { prefix, wanted, authors, signal, onProgress }) {
  const changes = [];
  let cursor = null;
  for (let requests = 1; ; requests++) {
    // A second request is needed amid writes that are not shown, such as a rollout's heartbeats.
    const limit = requests === 1 ? Math.min(wanted, REQUEST_CHANGES_MAX) : REQUEST_CHANGES_MAX;
    const options = { prefix, authors, limit, cursor, signal };
    const page = await session.client.listChanges(namespace.id, options);
    changes.push(...changesIn(page));
    cursor = page.cursor;
    const lacksSome = cursor !== null && changes.length < wanted;
    const isSearching = lacksSome && requests < REQUESTS_MAX;
    const found = {
      changes: changes.slice(0, wanted),
      hasMore: !lacksSome && (cursor !== null || changes.length > wanted),
      isSearching,
      hasGivenUp: lacksSome && !isSearching,
      completeSinceMs: page.completeSinceMs,
    };
    if (!isSearching) return found;
    onProgress?.(found);
  }
}

function changesIn(page) {
  const writes = Map.groupBy(page.keys, ({ version }) => version);
  const changes = [...writes].map(([version, keys]) => ({
    version,
    timeMs: keys[0].timeMs,
    keys: keys.filter(({ name }) => !name.startsWith(RESERVED_PREFIX)),
    isRollout: keys.some(({ name }) => name === ROLLOUT_KEY),
  }));
  return changes.filter(({ keys }) => keys.length > 0);
}

// A member may be silent for seconds, so the list does not wait for the authors.
export class Authors {
  #known = new Map(); // by version: the `answer`, and when to ask again
  #isAsking = false;
  #changes = [];

  constructor(namespace, prefix, signal, onAnswer) {
    Object.assign(this, { namespace, prefix, signal, onAnswer });
  }

  // Return an object with `by` or `silentMembers`, or with neither before the first answer.
  of({ version, keys: [first] }) {
    return first.by ? first : (this.#known.get(version)?.answer ?? first);
  }

  async askFor(changes) {
    this.#changes = changes;
    const isOpen = (change) =>
      !this.of(change).by && Date.now() >= (this.#known.get(change.version)?.askAt ?? 0);
    const wanted = changes.findLastIndex(isOpen) + 1;
    if (this.#isAsking || wanted === 0) return;
    this.#isAsking = true;
    try {
      const { prefix, signal } = this;
      const found = await readChanges(this.namespace, { prefix, wanted, signal, authors: true });
      this.#note(found.changes);
    } catch {
      return; // the next refresh asks again
    } finally {
      this.#isAsking = false;
    }
    this.onAnswer();
    setTimeout(() => this.signal.aborted || this.askFor(this.#changes), LOGGED_WITHIN_MS);
  }

  #note(answered) {
    const listed = new Set([...this.#changes, ...answered].map(({ version }) => version));
    this.#known = new Map([...this.#known].filter(([version]) => listed.has(version)));
    for (const { version, keys: [answer] } of answered) {
      const pauseMs = this.#known.has(version) ? Infinity : LOGGED_WITHIN_MS;
      const askAt = Date.now() + (answer.silentMembers?.length ? ASK_AGAIN_MS : pauseMs);
      this.#known.set(version, { answer, askAt });
    }
  }
}
