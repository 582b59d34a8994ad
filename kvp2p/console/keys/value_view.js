// Shows a value as text, JSON, image or hex. HTML is only text here, and an SVG only an image.

import { el, fill } from "../dom.js";
import { dateTime, fromNow, size } from "../format.js";
import { facts, note, segments } from "../widgets.js";
import {
  HEADERS, base64Of, formatJson, imageTypeOf, jsonProblem, looksLikeJson, metadataText, textOf,
} from "./values.js";

// Laying out more takes the browser noticeable time.
const TEXT_CHARS_MAX = 100_000;
const HEX_BYTES_MAX = 16_384;
const JSON_CHARS_MAX = 2_000_000;
const DOWNLOAD = "Download the value to see all of it.";

// `choice.form` remembers the form that the person has chosen.
export function valueView(value, choice = {}) {
  const { bytes } = value;
  const text = textOf(bytes);
  const imageType = imageTypeOf(bytes);
  const isJson = text !== null && text.length <= JSON_CHARS_MAX && looksLikeJson(text);
  const problem = isJson && jsonProblem(text);
  const forms = {
    Text: text !== null && (() => textBox(text)),
    JSON: isJson && (() => (problem ? invalidJson(text, problem) : textBox(formatJson(text)))),
    Image: imageType && (() => image(bytes, imageType)),
    Hex: () => hex(bytes),
  };
  const isBinary = text === null || /[\0-\x08]/.test(text);
  const best = imageType ? "Image" : isBinary ? "Hex" : isJson && !problem ? "JSON" : "Text";
  const names = Object.keys(forms).filter((name) => forms[name]);
  const first = names.includes(choice.form) ? choice.form : best;
  const content = el("div", {}, forms[first]());
  const show = (name) => fill(content, forms[(choice.form = name)]());
  const tabs = names.length > 1 && segments("Show the value as", names, first, show);
  const expiry = value.expiresAt * 1000;
  return [
    bytes.length === 0 ? note("The value is empty.") : [tabs, content],
    facts({
      Size: size(bytes.length),
      ...Object.fromEntries(HEADERS.map((name) => [name, value.headers[name.toLowerCase()]])),
      Metadata: value.metadataText ? el("span.mono", {}, metadataText(value)) : "none",
      Expires: expiry ? `${dateTime(expiry)} (${fromNow(expiry)})` : "never",
      Version: el("span.id.breaks", {}, value.version),
    }),
  ];
}

function box(selector, text) {
  return el(selector, { role: "group", "aria-label": "Value", tabindex: 0 }, text);
}

function textBox(text) {
  const isCut = text.length > TEXT_CHARS_MAX;
  return [
    box("pre.value", text.slice(0, TEXT_CHARS_MAX)),
    isCut && note(`This is only the beginning. ${DOWNLOAD}`),
  ];
}

function invalidJson(text, problem) {
  return [el("p.warning", {}, `This is not valid JSON. ${problem}`), textBox(text)];
}

function image(bytes, type) {
  // A data URL has no origin. So an SVG cannot read the token even if it is opened in its own tab.
  const picture = el("img", { src: `data:${type};base64,${base64Of(bytes)}`, alt: "The value" });
  const caption = el("p.note", {}, type);
  picture.onload = () => caption.append(`, ${picture.naturalWidth} × ${picture.naturalHeight}`);
  picture.onerror = () => caption.append(", but the browser cannot show it");
  return [el("div.value.image", {}, picture), caption];
}

function hex(bytes) {
  const width = matchMedia("(width < 700px)").matches ? 8 : 16;
  const digits = (byte, count = 2) => byte.toString(16).padStart(count, "0");
  const letter = (byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".");
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, HEX_BYTES_MAX); at += width) {
    const row = [...bytes.subarray(at, at + width)];
    const numbers = row.map((byte) => digits(byte)).join(" ");
    lines.push(`${digits(at, 4)}  ${numbers.padEnd(3 * width)} ${row.map(letter).join("")}`);
  }
  return [
    box("pre.value.hex", lines.join("\n")),
    bytes.length > HEX_BYTES_MAX && note(`These are the first ${size(HEX_BYTES_MAX)}. ${DOWNLOAD}`),
  ];
}
