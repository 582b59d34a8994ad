// Explains errors in words, with what to do.

import { el, patch } from "./dom.js";
import { sentence } from "./format.js";
import { noticeEndOfToken } from "./session.js";
import { withCode } from "./widgets.js";

// A place for one error. Screen readers announce it when it appears.
export function problemArea() {
  const element = el("div.problem", { role: "alert" });
  return {
    element,
    clear: () => element.replaceChildren(),
    show(error) {
      if (error.name === "AbortError") return; // the person has left the page
      noticeEndOfToken(error);
      patch(element, explain(error));
    },
  };
}

function explain(error) {
  if (error.code === "unreachable") {
    return el("p", {}, `The node at ${location.host} does not answer.`);
  }
  const warning = error.applied === "unknown" && "The change may or may not have been applied. ";
  // The client's own message has advice for programs.
  if (error.code === "outcome_unknown" && error.cause) {
    return el("p", {}, warning, `The node at ${location.host} has not answered.`);
  }
  return el("p", {}, warning, withCode(sentence(error.message)));
}
