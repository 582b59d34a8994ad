// Reads what `kvp2p rollout` stores in its stages. tools/rollout/records.py has the formats.
//
// Keeps true: each writer of a stage can forge these keys. So each field is checked before it is
// used, and no large value is fetched in place of a record.

import { HEARTBEAT_KEY, ROLLOUT_KEY, SAVED_PREFIX } from "../keys/reserved_keys.js";
import { session } from "../session.js";

const RECORD_BYTES_MAX = 32 * 1024; // a list has no larger value
const STAGES_MAX = 64;
const PHASES = ["waiting", "writing", "baking", "passed", "done", "undoing", "undone"];
const SHARED = ["rollout", "started_ms", "files", "stages", "reports", "bake_s", "has_check"];
const HIDDEN = ["forbidden", "namespace_not_found", "namespace_not_held"];
const VERSIONS_MAX = 1_000; // of a record in one rollout; each 255 keys of a change take one

export const isText = (value) => typeof value === "string";
export const isObject = (value) => typeof value === "object" && value && !Array.isArray(value);
const isCount = (value) => Number.isSafeInteger(value) && value >= 0;
const isId = (value) => isText(value) && /^[0-9a-f]{32}$/.test(value);
const isListOf = (value, isItem) => Array.isArray(value) && value.every(isItem);

// Return the object in a JSON text, or null.
export function objectIn(text) {
  try {
    const value = JSON.parse(text);
    return isObject(value) ? value : null;
  } catch {
    return null;
  }
}

// Return the unix milliseconds at which the cluster has stored a version.
export function timeOf(version) {
  return parseInt(version.slice(8, 20), 16);
}

function recordIn(text) {
  const record = { phase: "waiting", plan: "", ...objectIn(text) };
  const { stages, reports, rules = {}, bake, changed = "" } = record;
  const isValid =
    record.format === 1 &&
    [record.rollout, record.owner, record.files, record.plan, changed].every(isText) &&
    [record.started_ms, record.bake_s].every(isCount) &&
    typeof record.has_check === "boolean" &&
    PHASES.includes(record.phase) &&
    isListOf(stages, isId) &&
    stages.length <= STAGES_MAX &&
    (reports === null || isId(reports)) &&
    isObject(rules) &&
    isCount(rules.timeout_s ?? 0) &&
    (bake === undefined || [bake?.from_ms, bake?.until_ms].every(isCount));
  return isValid ? { ...record, rules } : null;
}

// Return a text that is the same for the records of all stages of one rollout.
export function sharedPart(record) {
  return JSON.stringify(SHARED.map((name) => record[name]));
}

async function readSmall(namespace, key, signal) {
  const options = { prefix: key, values: true, limit: 1, signal };
  const { keys } = await session.client.listPage(namespace.id, options);
  return keys.find(({ name }) => name === key);
}

// Return a namespace with its `record` and the `version` of that. After the end of a rollout, the
// history has its last record, and `endedMs` is set. `problem` says why the record is unknown.
export async function readStage(namespace, signal) {
  try {
    const present = await readSmall(namespace, ROLLOUT_KEY, signal);
    if (!present) return { ...namespace, ...(await readEnded(namespace, signal)) };
    const record = recordIn(present.value);
    if (record) return { ...namespace, record, version: present.version };
    const problem = `Its key ${ROLLOUT_KEY} is damaged, or is from a later release.`;
    return { ...namespace, problem, isInvalid: true };
  } catch (error) {
    if (!HIDDEN.includes(error.code)) throw error;
    return { ...namespace, problem: `Its record cannot be read: ${error.message}.` };
  }
}

async function readEnded({ id }, signal) {
  const { client } = session;
  const [last] = (await client.listDeleted(id, { prefix: ROLLOUT_KEY, limit: 1, signal })).keys;
  if (last?.name !== ROLLOUT_KEY || last.size > RECORD_BYTES_MAX) return null;
  const { version, deletedMs: endedMs } = last;
  const record = recordIn((await client.get(id, ROLLOUT_KEY, { version, signal }))?.text());
  return record && { record, version, endedMs };
}

// Return `timeMs` and `isRunning` of the last heartbeat of the process that owns a stage, or null.
export async function readHeartbeat(stage, signal) {
  const found = await readSmall(stage, HEARTBEAT_KEY, signal);
  const heartbeat = objectIn(found?.value);
  if (heartbeat?.owner !== stage.record.owner) return null;
  return { timeMs: timeOf(found.version), isRunning: heartbeat.is_running === true };
}

// Return who has answered before the change, and the edges that have not; or null without a plan.
export async function readRollCall(stage, signal) {
  if (!/^[0-9a-f]{64}$/.test(stage.record.plan)) return null;
  const saved = await session.client.get(stage.id, SAVED_PREFIX + stage.record.plan, { signal });
  const { machines, closed_edges: closedEdges } = objectIn(saved?.text())?.roll_call ?? {};
  const isValid = isListOf(machines, isText) && isListOf(closedEdges, isText);
  return isValid ? { machines, closedEdges } : null;
}

// Return the oldest version that the record of a stage is known to have had in its rollout.
export async function readFirstVersion(stage, signal) {
  const options = { cursor: stage.version, limit: VERSIONS_MAX, signal };
  const { versions } = await session.client.history(stage.id, ROLLOUT_KEY, options);
  const end = versions.findIndex(({ event }) => event === "delete");
  return (end < 0 ? versions : versions.slice(0, end)).at(-1)?.version ?? stage.version;
}
