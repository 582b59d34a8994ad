// What the editor shows before saving: the difference to the saved flag, and the results of both
// for a trial context.

import { el, fill, patch } from "../dom.js";
import { sentence } from "../format.js";
import { diffView } from "../keys/diff.js";
import { jsonProblem } from "../keys/values.js";
import { refresher } from "../live.js";
import { problemArea } from "../problems.js";
import { tryFlag } from "../session.js";
import { note, withCode } from "../widgets.js";
import { draftOf } from "./draft.js";
import { contextFields, resultView } from "./trial.js";
import { changesView } from "./words.js";

// `read()` returns the flag's name, its stored text or null, and the text of the draft. It throws
// if the draft is incomplete.
export function previewOf(namespace, signal, read) {
  const problem = problemArea();
  const changes = el("div.content.cards");
  const jsonChanges = el("div.content");
  const details = el("details", {}, el("summary", {}, "As JSON"), jsonChanges);
  const results = el("dl.results", { "aria-live": "polite" });
  const evaluateSoon = refresher(evaluate, problem, signal);
  const trial = contextFields(evaluateAgain);
  let flag = null; // the last result of `read`, or null if it has thrown
  let edits = 0;

  function refresh() {
    try {
      flag = read();
      showChanges(flag);
      trial.offerAttributesOf([flag.text, flag.stored].map((text) => text && draftOf(text)));
    } catch (error) {
      flag = null;
      fill(changes, el("p.warning", {}, withCode(sentence(error.message))));
    }
    evaluateAgain();
  }

  function showChanges({ stored, text }) {
    if (stored === text) return fill(changes, note("No changes yet."));
    const [from, to] = [stored, text].map((json) => ({ bytes: new TextEncoder().encode(json) }));
    fill(jsonChanges, stored !== null && diffView(from, to));
    return fill(changes, changesView("Changes in words", stored, text), stored !== null && details);
  }

  function evaluateAgain() {
    edits++;
    results.ariaBusy = true;
    evaluateSoon();
  }

  async function evaluate() {
    const editsBefore = edits;
    let answers = [];
    try {
      if (flag?.name) answers = await Promise.all([flag.stored, flag.text].map(resultOf));
    } finally {
      const cell = (title, answer) =>
        el("div", {}, el("dt", {}, title), el("dd", { "data-title": title }, answer ?? "-"));
      patch(results, cell("Saved flag", answers[0]), cell("Your draft", answers[1]));
      results.ariaBusy = edits !== editsBefore;
    }
  }

  async function resultOf(text) {
    if (text === null) return null;
    if (jsonProblem(text)) return resultView({ errorDetails: "it is not JSON" });
    try {
      return resultView(await tryFlag(namespace, flag.name, text, trial.context(), signal));
    } catch (error) {
      if (error.code !== "bad_flag") throw error;
      return resultView({ errorDetails: error.message });
    }
  }

  const element = el(
    "div.content.before-saving",
    { oninput: (event) => event.stopPropagation() }, // a context is not a draft
    el("h3", {}, "Changes"),
    changes,
    el("h3", {}, "Try a context"),
    trial.element,
    results,
    problem.element,
  );
  return { element, refresh };
}
