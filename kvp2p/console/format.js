// Numbers, times and names as texts for people.

export function number(value) {
  return value.toLocaleString("en-US");
}

export function count(value, unit) {
  return `${number(value)} ${unit}${value === 1 ? "" : "s"}`;
}

// At most three digits: 0.25, 12.5, 1.25K.
export function rounded(value) {
  return value.toLocaleString("en-US", { maximumSignificantDigits: 3, notation: "compact" });
}

export function size(bytes) {
  if (bytes < 1024) return count(bytes, "byte");
  const power = Math.min(4, Math.floor(Math.log2(bytes) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(value < 10 ? 1 : 0)} ${"KMGT"[power - 1]}iB`;
}

export function latency(seconds) {
  if (seconds === 0) return "0";
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`;
  return seconds < 1 ? `${rounded(seconds * 1e3)} ms` : `${rounded(seconds)} s`;
}

// In whole units, as `kvp2p edge list` does: 0 ms, 90 s, 3 days.
export function duration(ms) {
  const units = [["days", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1_000]];
  const [unit, length] = units.find(([, unitMs]) => ms >= 2 * unitMs) ?? ["ms", 1];
  return `${Math.floor(ms / length)} ${unit}`;
}

// In the browser's time zone: 2026-11-05 14:03:59-08:00. Only UTC has no offset. So a command
// that gets this text means the same moment on every machine. Swedish dates follow ISO 8601.
export function dateTime(ms) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return "after the year 275760";
  const east = -date.getTimezoneOffset();
  const offset = new Date(Math.abs(east) * 60_000).toISOString().slice(11, 16);
  return date.toLocaleString("sv-SE") + (east ? `${east > 0 ? "+" : "-"}${offset}` : "");
}

// 14:03:59, in the browser's time zone.
export function timeOfDay(ms) {
  return new Date(ms).toLocaleTimeString("sv-SE");
}

export function fromNow(ms) {
  const seconds = (ms - Date.now()) / 1000;
  const units = [["year", 31_536_000], ["day", 86_400], ["hour", 3_600], ["minute", 60]];
  const [unit, length] = units.find(([, span]) => Math.abs(seconds) >= 1.5 * span) ?? ["second", 1];
  return new Intl.RelativeTimeFormat("en").format(Math.round(seconds / length), unit);
}

// Escape the characters of a name that are invisible or change the direction of the text, spaces at
// its ends, and backslashes that would look like such an escape.
export function shown(name) {
  return name.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]|^ | $|\\(?=[\\nrtu\p{C}])/gu, (char) => {
    const short = { "\n": "\\n", "\r": "\\r", "\t": "\\t", "\\": "\\\\" }[char];
    return short ?? `\\u${char.codePointAt(0).toString(16).padStart(4, "0")}`;
  });
}

// Messages of nodes begin in lower case, and have no full stop. Names of nodes stay as they are.
export function sentence(message) {
  return message
    .replace(/^[a-z](?=[a-z]*[ ,])/, (letter) => letter.toUpperCase())
    .replace(/\.?$/, ".");
}
