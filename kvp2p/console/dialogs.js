// Modal dialogs. The browser keeps the focus inside, and returns it when they close.

import { el } from "./dom.js";
import { problemArea } from "./problems.js";
import { button, newId } from "./widgets.js";

// Open a dialog. `closed` resolves when it has closed.
export function openDialog(title, content, { isWide = false } = {}) {
  const id = newId();
  const dialog = el(isWide ? "dialog.wide" : "dialog", { "aria-labelledby": id });
  dialog.append(el("h2", { id }, title), content);
  document.body.append(dialog);
  dialog.showModal();
  const closed = new Promise((resolve) => dialog.addEventListener("close", resolve));
  return { dialog, closed: closed.then(() => dialog.remove()) };
}

// Return whether a dialog has a text that was typed and is not saved.
export function hasDraft() {
  return document.querySelector("dialog.draft[open]") !== null;
}

// The end of a dialog. It stays visible while the rest scrolls.
export function foot(problem, ...buttons) {
  return el("div.foot.content", {}, problem?.element, el("div.actions", {}, buttons));
}

// Show something, with a button that closes it.
export function inform(title, body, options) {
  const close = button("Close", () => dialog.close());
  const content = el("div.content", {}, body, foot(null, close));
  const { dialog, closed } = openDialog(title, content, options);
  return closed;
}

// Show a form. `submit` gets its FormData. If `submit` throws, the form stays and shows the error.
// Resolves to the result of `submit` (true if it has none), or to false if the person cancels.
// With the promise `ready`, the form can be sent only after that has resolved.
export async function ask({ title, body, action, submit = () => {}, isDangerous, isWide, ready }) {
  let result = false;
  let isBusy = false;
  const problem = problemArea();
  const cancel = button("Cancel", () => isBusy || dialog.close());
  const confirm = el(isDangerous ? "button.danger" : "button.primary", {}, action);
  const form = el("form.content", {}, body, foot(problem, cancel, confirm));
  const { dialog, closed } = openDialog(title, form, { isWide });
  confirm.disabled = Boolean(ready);
  ready?.then(() => (confirm.disabled = false), problem.show);

  form.onsubmit = async (event) => {
    event.preventDefault();
    if (isBusy || confirm.disabled) return;
    confirm.ariaDisabled = isBusy = true;
    problem.clear();
    try {
      result = (await submit(new FormData(form))) ?? true;
      dialog.close();
    } catch (error) {
      problem.show(error);
      dialog.scrollTop = dialog.scrollHeight;
    }
    confirm.ariaDisabled = isBusy = false;
  };
  form.oninput = ({ target }) => {
    if (target instanceof HTMLTextAreaElement) dialog.classList.add("draft");
  };
  dialog.onkeydown = (event) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
    if (event.key !== "Escape" || !(isBusy || hasDraft())) return;
    event.preventDefault();
    if (!isBusy) problem.show(new Error("press Escape again to discard your changes"));
    dialog.classList.remove("draft");
  };
  await closed;
  return result;
}
