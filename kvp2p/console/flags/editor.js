// The dialog that creates or changes a flag.
//
// Keeps true: a write replaces only the version that the person has seen. After a conflict, the
// dialog keeps the draft, and shows what has changed. The key keeps its metadata, its headers and
// its expiry.

import { ask } from "../dialogs.js";
import { el, fill } from "../dom.js";
import { shown } from "../format.js";
import { diffView } from "../keys/diff.js";
import { keptOf, unchangedSince } from "../keys/values.js";
import { session } from "../session.js";
import { choice, field, input, toast } from "../widgets.js";
import { NEW_FLAG } from "./draft.js";
import { flagForm } from "./form.js";
import { previewOf } from "./preview.js";
import { changesView } from "./words.js";

// With `key`, edit it; `present` is its value or null. Otherwise ask for a key, beginning with
// `prefix`. Resolves to the key, or to false.
export async function editFlag(namespace, { key, prefix = "", present = null }) {
  const { client } = session;
  let stored = present; // what a write would replace
  const closed = new AbortController();
  const opened = present?.text() ?? NEW_FLAG;
  const keyInput = input({ value: prefix, required: true, class: "mono", oninput: renamed });
  const nameNow = () => key ?? keyInput.value;
  const form = flagForm(opened, edited);
  const preview = previewOf(namespace, closed.signal, () => ({
    name: nameNow(),
    stored: stored?.text() ?? null,
    text: form.text(),
  }));
  const conflict = el("div.conflict.content");
  const fields = el("div.content", {}, key === undefined && field("Name", keyInput), form.element);
  const element = el("div.flag-editor", { onkeydown }, fields, preview.element);

  function edited() {
    element.closest("dialog").classList.add("draft");
    preview.refresh();
  }

  function renamed() {
    stored = null;
    fill(conflict);
    edited();
  }

  // Users get a saved flag at once, so Enter in a field must not save it by accident.
  function onkeydown(event) {
    if (event.key === "Enter" && event.target.matches("input")) event.preventDefault();
  }

  async function submit(entries) {
    const [name, text] = [nameNow(), form.text()];
    if (conflict.hasChildNodes() && !entries.has("overwrite")) {
      throw new Error("nothing was written. To replace the other change, tick the box");
    }
    if (stored && stored === present && text === opened) return false;
    const options = { ...(stored && keptOf(stored)), ...unchangedSince(stored) };
    try {
      await client.put(namespace, name, text, options);
      return name;
    } catch (error) {
      if (!["precondition_failed", "bad_expiry"].includes(error.code)) throw error;
      stored = await client.get(namespace, name);
      // The answer to an earlier try may have been lost. Then this is no change of another person.
      if (stored?.text() === text) return name;
      throw new Error(`${showConflict()}. Nothing was written, and your draft is kept`);
    }
  }

  function showConflict() {
    const wish = stored ? "Replace it with my draft" : "Create it again";
    const overwrite = choice({ name: "overwrite" }, wish);
    const theirs = stored && [
      el("h3", {}, present ? "Changed since you opened it" : "The flag that exists"),
      changesView("The other change", present && opened, stored.text()),
      present && el("details", {}, el("summary", {}, "As JSON"), diffView(present, stored)),
    ];
    fill(conflict, theirs, overwrite);
    overwrite.firstChild.focus();
    preview.refresh();
    if (!present) return "a flag with this name exists already";
    return `the flag ${stored ? "was changed" : "was deleted or has expired"} while you edited it`;
  }

  keyInput.setSelectionRange(prefix.length, prefix.length);
  preview.refresh();
  const written = await ask({
    title: key === undefined ? "New flag" : ["Edit ", el("span.mono", {}, shown(key))],
    body: [element, conflict],
    action: "Save",
    submit,
  });
  closed.abort();
  if (written) toast("Saved.");
  return written;
}
