// The page that asks for a token or a trust rule, and the offer to sign in again within a dialog.

import { beginFlow, runFlowBeside } from "./code_flow.js";
import { el, fill } from "./dom.js";
import { sentence } from "./format.js";
import { problemArea } from "./problems.js";
import { request, session, signIn } from "./session.js";
import { button, field, input, note } from "./widgets.js";

const HINT =
  "`kvp2p init` prints the first token, and `kvp2p token create` makes more. " +
  "The browser forgets it when you close this tab.";
const AT_EDGE =
  "This node is an edge, and takes only tokens. " +
  "To sign in at your provider, open the console of a member.";
const WITHOUT_HTTPS =
  "To sign in at your provider, open the console with https://. " +
  "On plain HTTP, browsers offer the cryptography for that only at localhost.";

export function signInPage(root, reason, onSignedIn) {
  const problem = problemArea();
  const rules = el("div.content");
  const token = input({ type: "password", required: true, placeholder: "kv_…", class: "mono" });
  const onsubmit = (event) => {
    event.preventDefault();
    problem.clear();
    signIn(token.value.trim()).then(onSignedIn, problem.show);
  };
  const form = el(
    "form.sign-in.content",
    { onsubmit },
    el("img", { src: "icon.svg", alt: "" }),
    el("h1", {}, "Sign in to kvp2p"),
    field("Token", token, HINT),
    el("button.primary", {}, "Sign in"),
    rules,
    problem.element,
  );
  fill(root, form);
  if (reason) problem.show(new Error(reason));
  token.focus();
  ruleButtons(problem).then((buttons) => fill(rules, buttons));
}

async function ruleButtons(problem) {
  let rules;
  try {
    ({ rules } = await request("GET", "/sign-in"));
  } catch (error) {
    if (error.code === "member_required") return note(AT_EDGE);
    return note(sentence(`the other ways to sign in are unknown: ${error.message}`));
  }
  if (rules.length > 0 && !isSecureContext) return note(WITHOUT_HTTPS);
  const begin = (rule) => {
    problem.clear();
    beginFlow(rule).catch(problem.show);
  };
  return rules.map((rule) => button(`Sign in with ${rule}`, () => begin(rule)));
}

// The second tab of `offerSignInAgain`. A browser may refuse to close it.
export function handedOverPage(root) {
  const title = el("h1", {}, "Go on in the first tab");
  fill(root, el("div.sign-in.content", {}, title, note("You can close this one.")));
  close();
}

// Let the person get a new token while a dialog stays open, with all that was typed.
export function offerSignInAgain(dialog, onSignedIn) {
  if (dialog.querySelector(".ended")) return;
  const problem = problemArea();
  let attempt;
  const again = button("Sign in again", () => {
    attempt?.abort();
    attempt = new AbortController();
    problem.clear();
    runFlowBeside(session.rule, attempt.signal).then(finish, problem.show);
  });
  const text = "Your sign-in has ended. Sign in again in a new tab, and this form stays as it is.";
  const offer = el("div.ended.content", {}, el("p", { role: "alert" }, text), again);
  const finish = () => {
    offer.replaceWith(el("p", { role: "status" }, "You are signed in again."));
    onSignedIn();
  };
  offer.append(problem.element);
  (dialog.querySelector(".foot") ?? dialog).prepend(offer);
  dialog.addEventListener("close", () => attempt?.abort());
}
