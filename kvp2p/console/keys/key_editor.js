// The form that creates or changes a key.
//
// Keeps true: a write replaces only the version that the person has seen. After a conflict, the
// form shows the newer value and keeps the draft. An unedited value keeps its exact bytes.
// Invalid JSON replaces valid JSON only after the person has agreed.

import { ask } from "../dialogs.js";
import { el, fill } from "../dom.js";
import { expiresIn, expiryField } from "../duration.js";
import { shown, size } from "../format.js";
import { session } from "../session.js";
import { button, choice, field, input, note, toast } from "../widgets.js";
import { valueView } from "./value_view.js";
import {
  HEADERS, formatJson, jsonProblem, looksLikeJson, metadataText, parseExact, textOf,
  unchangedSince,
} from "./values.js";

const EDITED_BYTES_MAX = 1024 * 1024; // typing in a longer text is slow

// With `key`, edit it; `present` is its value or null. Otherwise ask for a key, beginning with
// `prefix`. Without a `namespace`, ask for that too. Resolves to the key, or to false.
export async function editKey(namespace, { key, prefix = "", present = null }) {
  const { client, may } = session;
  const keyInput = input({ name: "key", value: prefix, required: true, class: "mono" });
  const value = valueEditor(present, () => fill(question));
  const question = el("div.conflict.content");
  const conflict = el("div.conflict.content");
  const metadata = input({ name: "metadata", class: "mono" });
  metadata.value = present ? metadataText(present) : "";
  keyInput.setSelectionRange(prefix.length, prefix.length);
  keyInput.addEventListener("input", () => fill(conflict));

  async function submit(form) {
    const [where, name] = [namespace?.id ?? form.get("namespace"), key ?? keyInput.value];
    const problem = metadata.value.trim() && jsonProblem(metadata.value);
    if (problem) throw new Error(`the metadata is not valid JSON: ${problem}`);
    const options = {
      metadata: metadata.value.trim() ? parseExact(metadata.value) : undefined,
      headers: value.headers(),
      expiresIn: expiresIn(form),
      expiresAt: form.get("expiry") === "kept" ? present.expiresAt : null,
    };
    if (!form.has("invalid")) await requireJsonLike(form.has("overwrite") ? newer : present);
    try {
      const condition = form.has("overwrite") ? overwriting : unchangedSince(present);
      await client.put(where, name, value.content(), { ...options, ...condition });
      return name;
    } catch (error) {
      if (error.code === "bad_expiry" && options.expiresAt) {
        throw new Error("the time of the expiry has passed; choose a later time");
      }
      mayHaveWritten ||= error.applied === "unknown";
      if (error.code !== "precondition_failed") throw error;
      throw new Error(await showConflict(where, name));
    }
  }

  async function requireJsonLike(replaced) {
    if (!replaced || jsonProblem(textOf(replaced.bytes) ?? "")) return;
    const text = textOf(await new Blob([value.content()]).arrayBuffer());
    const problem = text === null ? "it is not UTF-8" : jsonProblem(text);
    if (!problem) return;
    const agreement = choice({ name: "invalid" }, "Replace valid JSON with invalid JSON");
    fill(question, agreement);
    agreement.firstChild.focus();
    throw new Error(`the key has valid JSON, but your value is invalid: ${problem}. Not saved`);
  }

  let mayHaveWritten = false; // the answer to an earlier try was lost
  let newer;
  let overwriting; // the condition that replaces the value that `conflict` shows
  async function showConflict(where, name) {
    newer = may.read ? await client.get(where, name) : undefined;
    overwriting = may.read ? unchangedSince(newer) : {};
    const wish = newer === null ? "Create it again" : "Overwrite it with mine";
    const overwrite = choice({ name: "overwrite" }, wish);
    const theirs = newer && [el("h3", {}, "The key now has this value"), valueView(newer)];
    fill(conflict, theirs, overwrite);
    overwrite.firstChild.focus();
    if (mayHaveWritten) return "the key has changed, perhaps by your earlier try. Check its value";
    if (!present) return "this key exists already. Nothing was written";
    return `the key was ${newer ? "changed" : "deleted"} while you edited it. Nothing was written`;
  }

  const written = await ask({
    title: key === undefined ? "New key" : ["Edit ", el("span.mono", {}, shown(key))],
    body: [
      !namespace && field("Namespace", input({ name: "namespace", required: true })),
      key === undefined && field("Key", keyInput),
      value.element,
      field("Metadata", metadata, "Any JSON, up to 1024 bytes."),
      expiryField({ kept: present?.expiresAt }),
      conflict,
      question,
    ],
    action: "Save",
    isWide: true,
    submit,
  });
  if (written) toast("Saved.");
  return written;
}

function valueEditor(present, onEdit) {
  const bytes = present?.bytes ?? new Uint8Array();
  const text = bytes.length <= EDITED_BYTES_MAX ? textOf(bytes) : null;
  // A textarea turns all line ends into "\n". That can be undone only if they were all alike.
  const hasCrLf = text?.includes("\r");
  const isEditable = text !== null && !(hasCrLf && /\r(?!\n)|(?<!\r)\n/.test(text));
  const area = el("textarea.mono", { rows: 12, spellcheck: "false", oninput: edited });
  const verdict = el("span");
  const format = button("Format JSON", () => {
    area.value = formatJson(area.value);
  });
  const file = el("input", { type: "file", onchange: chooseFile });
  const printable = { class: "mono", pattern: "[ -~]*", title: "Only ASCII characters" };
  const headers = HEADERS.map((name) => input({ name: name.toLowerCase(), ...printable }));
  for (const box of headers) box.defaultValue = present?.headers[box.name] ?? "";
  const typed = isEditable
    ? el("div", {}, field("Value", area), el("div.verdict", {}, verdict, format))
    : note(`This value (${size(bytes.length)}) cannot be edited here. A file can replace it.`);
  area.value = isEditable ? text : "";
  const original = area.value;

  // The type and the encoding of the old value do not describe a new file.
  function chooseFile() {
    const [[chosen], [type, encoding]] = [file.files, headers];
    type.value = chosen ? chosen.type : type.defaultValue;
    encoding.value = chosen ? "" : encoding.defaultValue;
    edited();
  }

  function edited() {
    check();
    onEdit();
  }

  function check() {
    const isJson = looksLikeJson(area.value);
    const problem = isJson && jsonProblem(area.value);
    verdict.className = problem ? "warning" : "note";
    verdict.textContent = problem ? `Not valid JSON. ${problem}` : isJson ? "Valid JSON" : "";
    format.hidden = !isJson || problem;
    typed.hidden = file.files.length > 0;
  }

  function content() {
    if (file.files.length) return file.files[0].slice(); // without its type: the form has that
    if (area.value === original) return bytes;
    return hasCrLf ? area.value.replaceAll("\n", "\r\n") : area.value;
  }

  check();
  const fields = el("div.headers", {}, HEADERS.map((name, at) => field(name, headers[at])));
  const pairs = () => headers.filter((box) => box.value).map((box) => [box.name, box.value]);
  return {
    element: [typed, field("Value from a file", file), fields],
    content,
    headers: () => Object.fromEntries(pairs()),
  };
}
