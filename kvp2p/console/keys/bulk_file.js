// Writes a file for `kvp2p import`: for an export, and for the values that a change replaces.

import { download } from "../dom.js";
import { session } from "../session.js";
import { base64Of, keptOf, textOf } from "./values.js";

export function saveLines(name, lines) {
  download(name, ["[", ...lines.map((line, at) => (at ? ",\n" : "\n") + line), "\n]\n"]);
}

export function lineOf(key, bytes, { metadata, headers = {}, expiresAt }) {
  const text = textOf(bytes);
  const content = text === null ? { value: base64Of(bytes), base64: true } : { value: text };
  const more = {
    metadata: metadata ?? undefined,
    headers: Object.keys(headers).length ? headers : undefined,
    expiration: expiresAt ?? undefined,
  };
  return JSON.stringify({ key, ...content, ...more });
}

// A list or a watch has only small values, and its parsed metadata may have rounded numbers.
export function isExact(listed) {
  return Boolean(listed.bytes) && !mayBeRounded(listed.metadata);
}

// Return the line of a listed version, or null if that version is gone.
export async function exactLineOf(namespace, key, listed) {
  if (isExact(listed)) return lineOf(key, listed.bytes, listed);
  const { version } = listed;
  let value = await session.client.get(namespace.id, key, { minVersion: version });
  if (value?.version !== version) value = await session.client.get(namespace.id, key, { version });
  return value && lineOf(key, value.bytes, keptOf(value));
}

function mayBeRounded(value) {
  if (typeof value === "number") return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  return typeof value === "object" && Object.values(value ?? {}).some(mayBeRounded);
}
