// One key: its value, its history, and the buttons that change it. It follows the key's changes.

import { ask } from "../dialogs.js";
import { download, el, fill, patch } from "../dom.js";
import { draftOf } from "../flags/draft.js";
import { editFlag } from "../flags/editor.js";
import { rulesView } from "../flags/words.js";
import { shown } from "../format.js";
import { refresher, watch } from "../live.js";
import { problemArea } from "../problems.js";
import { rightsIn, session } from "../session.js";
import { button, empty, heading, toast } from "../widgets.js";
import { restoreKeys } from "./bulk_actions.js";
import { historyView } from "./history.js";
import { editKey } from "./key_editor.js";
import { valueView } from "./value_view.js";

const LONG_KEY_CHARS = 80;

export function keyView(namespace, key, signal) {
  const { client } = session;
  const may = rightsIn(namespace.id);
  let value; // undefined until it is loaded; null if the key does not exist
  const choice = {};
  const problem = problemArea();
  const actions = el("div.actions");
  const content = el("div.content");
  const refresh = refresher(load, problem, signal);
  const history = historyView(namespace, key, refresh, signal);
  refresh();
  watch(namespace.id, key, signal, (changed) => (changed ?? key) === key && refresh());

  async function load() {
    const unlessVersion = value?.version;
    const found = await client.get(namespace.id, key, { unlessVersion, signal }).catch(onFailure);
    if (found !== "unchanged") {
      value = found;
      draw();
    }
    const versions = await history.load(value);
    const lastPut = versions.find((past) => past.event === "put");
    if (!value && may.write && lastPut?.hasValue) {
      const restore = () => restoreKeys(namespace, [{ name: key }]).then(refresh);
      content.firstChild.append(button("Restore its last value", restore));
    }
  }

  // Do not keep showing an older value, or that the key does not exist.
  function onFailure(error) {
    if (error.code === "value_unavailable") {
      value = undefined;
      patch(actions, button("Try again", refresh));
      fill(content, empty("The value is unavailable"));
    }
    throw error;
  }

  function draw() {
    const editRaw = () => editKey(namespace, { key, present: value }).then(refresh);
    const editAsFlag = () => editFlag(namespace.id, { key, present: value }).then(refresh);
    const edit = namespace.has_flags ? editAsFlag : editRaw;
    const save = () => download(key.split("/").findLast(Boolean) ?? "value", [value.bytes]);
    patch(
      actions,
      may.write && button(value ? "Edit" : "Create", edit, { kind: "primary" }),
      value && may.write && namespace.has_flags && button("Edit as a key", editRaw),
      value && button("Download", save),
      value && may.write && button("Delete", remove),
    );
    const hadFocus = content.contains(document.activeElement);
    const rules = value && namespace.has_flags && el("div", {}, rulesView(draftOf(value.text())));
    fill(content, rules, value ? valueView(value, choice) : empty("This key does not exist"));
    if (hadFocus) content.querySelector(":checked")?.focus();
  }

  async function remove() {
    const ifVersion = value.version;
    const isDeleted = await ask({
      title: "Delete this key?",
      body: el("p.mono", {}, shown(key)),
      action: "Delete",
      isDangerous: true,
      submit: () =>
        client.delete(namespace.id, key, { ifVersion }).catch((error) => {
          if (error.code !== "precondition_failed") throw error;
          throw new Error("the key has changed, and was not deleted. Cancel, and look at it again");
        }),
    });
    if (isDeleted) toast("Deleted.");
    refresh();
  }

  const name = el(key.length > LONG_KEY_CHARS ? "span.mono.long" : "span.mono", {}, shown(key));
  const title = heading(2, name, actions);
  return el("div.content", {}, title, problem.element, content, history.element);
}
