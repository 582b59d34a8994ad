// Detects the type of a value, and handles JSON without rounding its numbers.

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[{}[\],:]|[^\s{}[\],:"]+/gs;
const INDENTS_MAX = 40; // or deeply nested JSON would grow with the square of its size
export const HEADERS = ["Content-Type", "Content-Encoding", "Cache-Control"];
const IMAGE_TYPES = [
  [/^\x89PNG\r\n/, "image/png"],
  [/^\xff\xd8\xff/, "image/jpeg"],
  [/^GIF8[79]a/, "image/gif"],
  [/^RIFF....WEBP/s, "image/webp"],
  [/^....ftypavif/s, "image/avif"],
  [/^\0\0\x01\0/, "image/x-icon"],
  [/^(\s|<[?!][^>]*>)*<svg[\s>]/, "image/svg+xml"],
];

// Return null unless the bytes are UTF-8.
export function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

export function byteLength(text) {
  return new TextEncoder().encode(text).length;
}

export function imageTypeOf(bytes) {
  const head = String.fromCharCode(...bytes.subarray(0, 1024));
  return IMAGE_TYPES.find(([pattern]) => pattern.test(head))?.[1] ?? null;
}

export function base64Of(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += 8192) {
    binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  }
  return btoa(binary);
}

export function looksLikeJson(text) {
  return /^\s*[[{]/.test(text);
}

// Return why a text is not JSON, or null if it is.
export function jsonProblem(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

// Indent valid JSON. Only white space changes: JSON.stringify would round large numbers, and drop
// or reorder fields.
export function formatJson(text) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, INDENTS_MAX))}`;
  const spaced = (token) => {
    if (token === "{" || token === "[") {
      depth++;
      return token + newline();
    }
    if (token === "}" || token === "]") {
      depth--;
      return newline() + token;
    }
    if (token === ",") return token + newline();
    return token === ":" ? ": " : token.replace(/^([[{])\s+/, "$1");
  };
  return jsonTokens(text).map(spaced).join("");
}

// Split valid JSON into its strings, numbers and signs. An empty list or object is one token.
export function jsonTokens(text) {
  return text.match(JSON_TOKEN);
}

// Parse JSON so that JSON.stringify writes each number as it was. Old browsers round them.
export function parseExact(text) {
  return JSON.parse(text, (_, value, context) => {
    const isChanged = typeof value === "number" && context && String(value) !== context.source;
    return isChanged ? JSON.rawJSON(context.source) : value;
  });
}

// Return the options with which `put` keeps the metadata, the headers and the expiry of a value.
export function keptOf(value) {
  return {
    metadata: value.metadataText === null ? undefined : parseExact(value.metadataText),
    headers: value.headers,
    expiresAt: value.expiresAt,
  };
}

export function headerLines({ headers }) {
  return Object.entries(headers ?? {}).map(([name, text]) => `${name}: ${text}`);
}

export function metadataText(value) {
  return value.metadataText === null ? "" : JSON.stringify(parseExact(value.metadataText));
}

// Return the options of a write that fails if the key has changed since `present` was read.
export function unchangedSince(present) {
  return present ? { ifVersion: present.version } : { ifExists: false };
}
