// The types of kvp2p.js. A namespace is a title or an id. A version is 40 hex digits.

export interface ClientOptions {
  /** The data port of a node, or of several nodes of one cluster. */
  url: string | string[];
  /** A token, a URL token, or a function that returns one. It is called for each request. */
  token?: string | (() => string | Promise<string>);
  /**
   * Instead of `token`: a file with a token, which is read again when it changes. Open watches
   * continue with the new token. This needs Node.js.
   */
  tokenFile?: string;
  /**
   * The time until a node answers, and for each pause in its answer. Default: 30. A value of over
   * 32 KiB gets 70 s more, and 2 s for each MiB.
   */
  timeoutSeconds?: number;
  /** How long a call retries when all nodes fail. 0 tries each node once. Default: 10. */
  retrySeconds?: number;
}

export interface Abortable {
  /** Ends the call with the signal's reason. An aborted write may be stored. */
  signal?: AbortSignal;
}

export interface ReadOptions extends Abortable {
  /**
   * Show every write of any client that ended before this call. It needs the leader, and takes a
   * round trip to it. In a list, this holds for each page by itself. Not with `waitSeconds`.
   */
  linearizable?: boolean;
}

export interface GetOptions extends ReadOptions {
  /** Return this version from the history, or null if the node no longer has its value. */
  version?: string;
  /** The node first waits until it has this write, such as one of another client. */
  minVersion?: string;
  /** Wait up to so long (1 to 300) until the key exists, or differs from `unlessVersion`. */
  waitSeconds?: number;
}

export interface Condition {
  /** Write only if the key has this version. */
  ifVersion?: string;
  /** Write only if the key exists (true), or only if it does not (false, for puts). */
  ifExists?: boolean;
}

/** The headers that a value keeps. A browser gets them with it. This client decodes no value. */
export interface ValueHeaders {
  "content-type"?: string;
  "content-encoding"?: string;
  "cache-control"?: string;
}

export interface Attributes {
  /** Without a `content-type`, a Blob is stored with its own type. */
  headers?: ValueHeaders;
  /** Any JSON, up to 1024 bytes. */
  metadata?: unknown;
  /** Seconds until the key expires, at least 1. */
  expiresIn?: number;
  /** The unix time of the expiry, in seconds. */
  expiresAt?: number | null;
}

export interface WriteOptions extends Abortable {
  acknowledge?: "majority" | "all";
}

export interface Repeatable {
  /**
   * A repetition with the same key, such as a UUID, changes nothing, and gets the first result: for
   * 10 minutes, or with `queue` for 30 days. The write may have 192 KiB. Without a key, the client
   * makes one for its own retries, except for a put of over 16 KiB. Outside a browser, it makes
   * none for a put or a delete without a condition.
   */
  idempotencyKey?: string;
}

export type Content = string | ArrayBuffer | ArrayBufferView;

export type Operation =
  | ({ op: "put"; key: string; value: Content } & Attributes & Condition)
  | ({ op: "increment"; key: string; by?: number } & Attributes & Condition)
  | ({ op: "delete"; key: string } & Condition);

/** A write that is on the disk of one edge. */
export interface Queued {
  id: string;
  edge: string;
  /** Only in the result of `queue`: how many edges have confirmed the write. */
  copies?: number;
}

/** An applied write has a `minVersion`, for `get`. It has operations while the edge keeps it. */
export interface QueuedWrite {
  id: string;
  state: "waiting" | "applied" | "rejected" | "unknown";
  minVersion?: string;
  namespace?: string;
  operations: Operation[];
  queuedAtMs?: number;
  tokenId?: string;
  /** The copies of one write have the same. */
  idempotencyKey?: string;
  /** Why the write is rejected or unknown. `message` is its sentence. */
  code?: string;
  message?: string;
}

export interface OutboxPage {
  edge: string;
  /** Counts the writes of all tokens. Rejected and unknown ones are `failed`. */
  summary: { waiting: number; failed: number; ageMs: number };
  /** Those that the token may see, oldest first. */
  writes: QueuedWrite[];
  cursor: string | null;
}

export interface KeyInfo {
  name: string;
  version: string;
  metadata?: unknown;
  expiresAt?: number;
}

export interface KeyWithValue extends KeyInfo {
  size: number;
  headers?: ValueHeaders;
  bytes: Uint8Array;
  /** The same as text, if it is UTF-8. */
  value?: string;
}

export interface PageOptions extends Abortable {
  /** 1 to 1000. */
  limit?: number;
  /** The `cursor` of the page before. The last page has none; others may be empty. */
  cursor?: string | null;
}

export interface KeyPage {
  keys: (KeyInfo & Partial<KeyWithValue>)[];
  /** With a delimiter: the "folders" below the prefix. Their keys are not in `keys`. */
  prefixes: string[];
  cursor: string | null;
}

export interface ValueInfo {
  version: string;
  size: number;
  metadata?: unknown;
  headers?: ValueHeaders;
  expiresAt?: number;
}

/** A key at an earlier time, and now. Without a value, the field is missing. */
export interface KeyAt {
  name: string;
  then?: ValueInfo & { hasValue: boolean };
  now?: ValueInfo;
}

/** What one write has done to one key. The keys of an atomic write have the same `version`. */
export interface KeyChange extends Pick<PastVersion, "by" | "silentMembers"> {
  name: string;
  version: string;
  timeMs: number;
  /** The value before the write, after it, and now. Without a value, the field is missing. */
  before?: ValueInfo & { hasValue: boolean };
  after?: ValueInfo & { hasValue: boolean };
  now?: ValueInfo & { hasValue: boolean };
  /** The history does not say what the key had before. */
  isBeforeUnknown?: boolean;
  /** The write has stored what the key had already. */
  isSame?: boolean;
  /** The atomic write also has keys outside the prefix. */
  hasOtherKeys?: boolean;
}

export interface PastVersion {
  version: string;
  event: "put" | "delete";
  timeMs: number;
  /** `get` returns this version now. */
  current: boolean;
  size?: number;
  metadata?: unknown;
  headers?: ValueHeaders;
  expiresAt?: number;
  /** `get` with this version returns the value. */
  hasValue?: boolean;
  /** The writer, if an audit file has the write. `isUnverified`: only an edge says so. */
  by?: { token: string; tokenId: string; subject?: string; rule?: string; isUnverified?: boolean };
  /** With `authors`, instead of `by`: the members that have not answered. */
  silentMembers?: string[];
}

export interface Namespace {
  id: string;
  title: string;
  /** Only in the result of `namespaces`: values of more bytes are stored in the bucket. */
  bucketThreshold?: number;
  /** True for a namespace of feature flags. */
  hasFlags?: boolean;
  /** From a member: the earliest time to which the namespace can go back, or 0 for any time. */
  historySinceMs?: number;
  /** From a member: how many bytes of replaced and deleted values it can keep for the namespace. */
  historyRoomBytes?: number;
}

export interface WatchOptions {
  prefix?: string;
  /**
   * Add the values. Each one over 32 KiB takes a request of its own, and its event is left out if
   * the key has changed again by then.
   */
  values?: boolean;
  /** With false, no such requests are sent, and these events have no value. */
  largeValues?: boolean;
  /** Continue after the `position` of an earlier event. */
  after?: string | null;
  /** Leave out the keys that exist already. */
  skipExisting?: boolean;
  /** Ends the iteration without an error. */
  signal?: AbortSignal;
  /** Called when a connection fails and the watch tries again. `ready` follows when it is back. */
  onBreak?: (error: KvError) => void;
}

export type WatchEvent = {
  /** Pass it as `after` to continue after this event. With `more`, the whole write comes again. */
  position: string | null;
  /** More events of the same atomic write follow at once. */
  more: boolean;
  /** The state after this event is outdated. Wait for `caught_up`, or a `ready` without this. */
  catchingUp?: true;
} & (
  | {
      type: "put";
      key: string;
      version: string;
      size: number;
      metadata?: unknown;
      headers?: ValueHeaders;
      expiresAt?: number;
      /** With `values`. */
      bytes?: Uint8Array;
      /** The same as text, if it is UTF-8. */
      value?: string;
    }
  | { type: "delete" | "expired" | "skipped"; key: string; version: string }
  /** The watch has caught up. */
  | { type: "ready" }
  /** The events with `catchingUp` have ended. */
  | { type: "caught_up" }
  /** Changes were missed. Forget all keys; the current ones and `ready` follow. */
  | { type: "reset"; message: string }
);

export class KvError extends Error {
  /** The node's code, such as `precondition_failed`; or `unreachable`, or `outcome_unknown`. */
  code: string;
  /** The HTTP status, or 0 without a response. */
  status: number;
  /** `unknown`: the write may be stored. Wait for `waitSeconds`, then read with `linearizable`. */
  applied: "no" | "unknown";
  /** Nothing was written, and the same call may succeed later. */
  retryable: boolean;
  retryAfterSeconds: number;
  /** For how long a write with an unknown outcome may still begin. 0 after the 504 of a node. */
  waitSeconds: number;
  /** After an unknown outcome: the key with which you can repeat the write, if it had one. */
  idempotencyKey: string | null;
}

/** `putMany` or `deleteMany` has not written all keys. Each key is in one of the three maps. */
export class BatchIncomplete extends KvError {
  private constructor();
  /** The versions. */
  written: Map<string, string>;
  /** These keys were not written, and may be sent again. */
  refused: Map<string, KvError>;
  /** These keys may have been written. */
  unknown: Map<string, KvError>;
}

/** A member or an edge that has not confirmed a version. */
export interface MissingNode {
  name: string;
  role: "member" | "edge";
  site: string | null;
  /** A code, such as `silent`. `message` is its sentence. */
  reason: string;
  message: string;
  /** The age of the last contact, or null without one. */
  silentMs: number | null;
  /** The progress of an edge that copies data or large values. */
  percent: number | null;
  /** An edge has announced its clean end in its last report. */
  isShutDown: boolean;
}

/** Which nodes show a version. `members` and `edges` count those that must show it. */
export interface Arrival {
  /** The id of the namespace. */
  namespace: string;
  version: string;
  complete: boolean;
  members: number;
  edges: number;
  missingMembers: number;
  missingEdges: number;
  /** Up to 1000: first the members, and last the edges that are silent or have not reported. */
  missing: MissingNode[];
}

/** The time of `wait` is over. */
export class NotArrived extends KvError {
  private constructor();
  arrival: Arrival;
}

export class Value {
  private constructor();
  bytes: Uint8Array;
  version: string;
  /** null without metadata. */
  metadata: unknown;
  /** The metadata as JSON, in which integers above 2^53 are not rounded. */
  metadataText: string | null;
  headers: ValueHeaders;
  /** The unix time of the expiry, in seconds. */
  expiresAt: number | null;
  /** For how long the node may have missed writes, or 0 below 10 seconds. */
  lagSeconds: number;
  text(): string;
  json(): unknown;
}

export interface MirrorOptions {
  /** In Node.js: keep a copy here, and start from it if no whole state comes within 2 seconds. */
  file?: string;
  /** The limit for keys and values, with 400 bytes more for each key. Default: 64 MiB. */
  bytesMax?: number;
}

/** Whole keys and their values, in memory. They change only by whole atomic writes. */
export interface Mirror extends Iterable<[string, Value]> {
  readonly size: number;
  /** For how long the mirror may have missed changes. Up to about 10 while all is well. */
  readonly ageSeconds: number;
  /** The last failure of the watch, or null once it has caught up again. */
  readonly error: KvError | null;
  /** Why the node holds back a newer state: it is catching up, or receiving a large value. */
  readonly waiting: string | null;
  /** Integers above 2^53 in the metadata are rounded, also in `metadataText`. */
  get(key: string): Value | undefined;
  has(key: string): boolean;
  /** Return a copy of one moment, which stays the same across an `await`. */
  snapshot(): Map<string, Value>;
  /**
   * Call a function after each change, with the new value of each changed key, or null. Its errors
   * are logged. Returns a function that ends these calls.
   */
  onChange(callback: (changes: ReadonlyMap<string, Value | null>) => unknown): () => void;
  /** End the watch, and save the file. Until then, the mirror keeps Node.js running. */
  close(): Promise<void>;
}

export class Client {
  constructor(options: ClientOptions);

  /** The `lagSeconds` of the latest response, also of a list or of a missing key. */
  readonly lagSeconds: number;

  /** Like the next form, but returns "unchanged" if the key still has `unlessVersion`. */
  get(
    namespace: string,
    key: string,
    options: GetOptions & { unlessVersion: string },
  ): Promise<Value | "unchanged" | null>;
  /** Return the value, or null if the key does not exist. */
  get(namespace: string, key: string, options?: GetOptions): Promise<Value | null>;

  /**
   * Return those of up to 100 keys that exist, as of one moment. Each large value takes a request
   * of its own. If these keep changing meanwhile, the call fails with `changed_meanwhile`.
   */
  getMany(
    namespace: string,
    keys: string[],
    options?: ReadOptions,
  ): Promise<Map<string, KeyWithValue>>;

  /** Store a value, and return its version. */
  put(
    namespace: string,
    key: string,
    value: Content | Blob,
    options?: Attributes & Condition & WriteOptions & Repeatable,
  ): Promise<string>;

  /** Delete a key, also if it does not exist. Returns the version of the deletion. */
  delete(
    namespace: string,
    key: string,
    options?: Condition & WriteOptions & Repeatable,
  ): Promise<string>;

  /**
   * Store any number of values of any size, and return the version of each key. Pass a Map, pairs,
   * or objects with options. The call is not atomic: a key that is refused does not stop the
   * others. Unless all are written, it throws BatchIncomplete. A title is looked up once.
   */
  putMany(
    namespace: string,
    puts: Iterable<
      | readonly [string, Content | Blob]
      | ({ key: string; value: Content | Blob } & Attributes & Condition)
    >,
    options?: WriteOptions,
  ): Promise<Map<string, string>>;

  /** Delete any number of keys, and return the version of each deletion. It fails as `putMany`. */
  deleteMany(
    namespace: string,
    keys: Iterable<string | ({ key: string } & Condition)>,
    options?: WriteOptions,
  ): Promise<Map<string, string>>;

  /** Apply 1 to 256 operations on different keys, all or none. `values` has the new counters. */
  write(
    namespace: string,
    operations: Operation[],
    options?: WriteOptions & Repeatable,
  ): Promise<{ version: string; values: Record<string, number> }>;

  /**
   * Add to a counter (default: 1), and return its new value. An absent key counts as 0, and gets
   * the expiry. A counter that exists keeps its own. The token must also be allowed to read.
   */
  increment(
    namespace: string,
    key: string,
    options?: { by?: number } & Attributes & Condition & WriteOptions & Repeatable,
  ): Promise<number>;

  /**
   * Let an edge store an atomic write, also without an uplink. A member just does the write.
   * Reads do not show a queued write yet. After an unknown outcome, the write may be queued, and be
   * applied at any later time: repeat it with the `idempotencyKey` of the error.
   *
   * With `copies: 2`, a second edge among the addresses stores the write, too. The call succeeds if
   * one edge has it, and `copies` of the result says how many have confirmed it.
   */
  queue(
    namespace: string,
    operations: Operation[],
    options?: { copies?: number } & Repeatable & Abortable,
  ): Promise<Queued | { version: string; values: Record<string, number> }>;

  /** Return the state of a queued write. Fails with `write_not_found` if no node has it. */
  queuedWrite(id: string, options?: Abortable): Promise<QueuedWrite>;

  /**
   * Yield the queued writes that have a key with a prefix, from all edges among the addresses,
   * oldest first. The copies of a write count once. `states` is `waiting` and `applied` by default.
   * If an address fails, and is not known to be a member, the call throws its error. With
   * `onFailure`, it lists the writes of the other edges instead. It throws if no edge answers.
   */
  queuedWrites(
    namespace: string,
    options?: {
      prefix?: string;
      states?: QueuedWrite["state"][];
      onFailure?: (error: KvError) => void;
    } & Abortable,
  ): AsyncGenerator<QueuedWrite, void>;

  /** Yield pages with the writes of one edge that are not applied. */
  outbox(
    options?: { state?: "waiting" | "rejected" | "unknown" } & Abortable,
  ): AsyncGenerator<OutboxPage, void>;

  /** Queue a rejected or unknown write again. An unknown one may then be applied twice. */
  retryQueued(id: string, options?: Abortable): Promise<Queued>;

  /** Remove a rejected or unknown write for good. */
  dropQueued(id: string, options?: Abortable): Promise<void>;

  /** Like the next form, with the values. Each large one takes a request of its own. */
  list(
    namespace: string,
    options: { prefix?: string; values: true } & ReadOptions,
  ): AsyncGenerator<KeyWithValue, void>;
  /** Yield all keys with a prefix, in byte order. */
  list(
    namespace: string,
    options?: { prefix?: string } & ReadOptions,
  ): AsyncGenerator<KeyInfo, void>;

  /** `values` adds all but large values. `preview` adds only so many bytes of each. */
  listPage(
    namespace: string,
    options?: { prefix?: string; delimiter?: string; values?: boolean; preview?: number } &
      PageOptions & ReadOptions,
  ): Promise<KeyPage>;

  /** Return the versions of a key, newest first. */
  history(
    namespace: string,
    key: string,
    /** With `authors`, a member asks all members who wrote the versions. That may take 4 s. */
    options?: PageOptions & { authors?: boolean },
  ): Promise<{ versions: PastVersion[]; cursor: string | null }>;

  /**
   * Return a page of the keys as they were at a time in unix milliseconds, or at a version. With
   * `changed`, it has only the keys that differ now. Fails with `history_too_short` unless the node
   * knows the exact state.
   */
  listAt(
    namespace: string,
    at: number | string,
    options?: PageOptions & { prefix?: string; changed?: boolean },
  ): Promise<{ keys: KeyAt[]; version: string; cursor: string | null }>;

  /** Return a page of the deleted keys whose last value `get` can still read by its version. */
  listDeleted(
    namespace: string,
    options?: PageOptions & { prefix?: string },
  ): Promise<{ keys: (ValueInfo & { name: string; deletedMs: number })[]; cursor: string | null }>;

  /** Return a page of the latest writes, the newest first. `limit` counts writes, not keys. */
  listChanges(
    namespace: string,
    options?: PageOptions & { prefix?: string; authors?: boolean },
  ): Promise<{ keys: KeyChange[]; completeSinceMs: number; cursor: string | null }>;

  /**
   * Yield the existing keys, `ready`, and then every change. After a break, the watch continues at
   * the next node. Once it has begun, it retries without a time limit, also while the token
   * function throws (`no_token`). It throws if a node refuses its token or lacks its namespace.
   */
  watch(namespace: string, options?: WatchOptions): AsyncGenerator<WatchEvent, void>;

  /** Return a copy of the keys with a prefix when it has all of them. A watch keeps it current. */
  mirror(namespace: string, prefix?: string, options?: MirrorOptions): Promise<Mirror>;

  /**
   * Wait until each member, and each edge that holds the namespace, shows all its writes up to a
   * version, large values included. Without a version, wait for all writes so far. `site` chooses
   * the edges by their site; `*` matches any text. Throws NotArrived after `timeoutSeconds`
   * (default: 60). This needs a member, and a token that may read or write in the namespace.
   */
  wait(
    namespace: string,
    version?: string | null,
    options?: {
      site?: string;
      timeoutSeconds?: number;
      onProgress?: (arrival: Arrival) => void;
    } & Abortable,
  ): Promise<Arrival>;

  /** Return which nodes have confirmed a version so far. Without a wait, that can take 30 s. */
  arrival(
    namespace: string,
    version?: string | null,
    options?: { site?: string } & Abortable,
  ): Promise<Arrival>;

  /** Create a token that reads one key or one prefix, for 10 to 3600 seconds (default: 600). */
  urlToken(
    namespace: string,
    options?: { prefix?: string; key?: string; expiresIn?: number } & Abortable,
  ): Promise<{ token: string; expiresAt: number }>;

  namespaces(options?: ReadOptions): Promise<Namespace[]>;
  /** Create a namespace, or return the one that has this title. */
  createNamespace(title: string, options?: Abortable): Promise<Namespace>;
  deleteNamespace(namespace: string, options?: Abortable): Promise<void>;
}
