// The start of the console: signs in, draws the bar, and shows the page that the address names.
//
// A page is a function `(root, signal, name)`. It fills `root`, and stops all its work when
// `signal` aborts. Addresses look like #/keys/NAMESPACE?prefix=a/&key=a/b.

import { accountsPage } from "./accounts.js";
import { changesPage } from "./changes/changes.js";
import { clusterPage } from "./cluster/cluster.js";
import { edgesPage } from "./cluster/edges.js";
import { membersPage } from "./cluster/members.js";
import { sitesPage } from "./cluster/sites.js";
import { finishFlow, takeAnswer } from "./code_flow.js";
import { hasDraft } from "./dialogs.js";
import { el, fill } from "./dom.js";
import { flagsPage } from "./flags/flags.js";
import { keysPage } from "./keys/keys.js";
import { namespacesPage } from "./keys/namespaces.js";
import { rolloutsPage } from "./rollouts/rollouts.js";
import { session, signIn, signOut, signOutAndRevoke } from "./session.js";
import { handedOverPage, offerSignInAgain, signInPage } from "./sign_in.js";
import { tokensPage } from "./tokens.js";
import { button, toast } from "./widgets.js";

const PAGES = {
  keys: (root, signal, name) => (name ? keysPage : namespacesPage)(root, signal, name),
  flags: flagsPage,
  rollouts: rolloutsPage,
  cluster: clusterPage,
  members: membersPage,
  sites: sitesPage,
  edges: edgesPage,
  tokens: tokensPage,
  accounts: accountsPage,
};
const root = document.getElementById("page");
let shownPath = null;
let page = new AbortController();

function leavePage() {
  page.abort();
  page = new AbortController();
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  root.replaceChildren();
  scrollTo(0, 0);
}

function showPage() {
  const path = location.hash.split("?")[0];
  if (!session.token || path === shownPath) return; // a page follows its own query
  shownPath = path;
  const usual = usualSections();
  const sections = session.may.administer_cluster ? Object.keys(PAGES) : usual;
  const [, wanted, escaped = ""] = path.split("/");
  const section = sections.includes(wanted) ? wanted : usual[0];
  const name = new URLSearchParams(`name=${escaped}`).get("name"); // accepts any escapes
  leavePage();
  drawBar(sections, section);
  document.title = `${name || titleOf(section)} · kvp2p ${session.node.name}`;
  const isChanges = wanted === "changes" && name; // a page within the section of keys
  (isChanges ? changesPage : PAGES[section])(root, page.signal, name);
  root.querySelector("h1").focus();
  if (section !== wanted && Object.hasOwn(PAGES, wanted ?? "")) {
    toast("That page needs an admin token for the whole cluster.");
  }
}

function usualSections() {
  const { may, token } = session;
  if (may.read) return ["keys", "flags", "rollouts"];
  if (!token.permissions.includes("evaluate")) return ["keys"];
  return may.write ? ["keys", "flags"] : ["flags"];
}

function showSignIn(reason) {
  shownPath = null;
  leavePage();
  fill(document.getElementById("bar"));
  document.title = "Sign in · kvp2p";
  signInPage(root, reason, showPage);
}

function drawBar(sections, current) {
  const link = (section) => {
    const attributes = { href: `#/${section}`, "aria-current": section === current && "page" };
    return el("a", attributes, titleOf(section));
  };
  const { node } = session;
  fill(
    document.getElementById("bar"),
    el(
      "div.brand",
      { title: `Node ${node.name}, kvp2p ${node.version}` },
      el("img", { src: "icon.svg", alt: "" }),
      el("strong", {}, "kvp2p"),
      el("span", {}, node.name),
    ),
    el("nav", { "aria-label": "Pages" }, sections.map(link)),
    el("span.who"),
    button("Sign out", () => signOutAndRevoke().catch(warnOfToken), { kind: "quiet" }),
  );
  drawWho();
}

function drawWho() {
  const { name, permissions } = session.token;
  const who = document.querySelector(".who");
  who.title = who.textContent = `${name} (${permissions.join(", ")})`;
}

function warnOfToken(error) {
  if (session.token) return; // the person has signed in again
  showSignIn(`you are signed out, but your token may work until it expires: ${error.message}`);
}

async function start() {
  const answer = takeAnswer();
  if (answer && !(await finishFlow(answer))) return handedOverPage(root);
  if (!session.secret) return showSignIn();
  if (!answer) await signIn(session.secret, session.rule);
  showPage();
}

function titleOf(section) {
  return section[0].toUpperCase() + section.slice(1);
}

addEventListener("hashchange", ({ oldURL }) => {
  const isLeaving = location.hash.split("?")[0] !== shownPath;
  if (isLeaving && hasDraft() && !confirm("Discard your changes?")) location.href = oldURL;
  else showPage();
});
addEventListener("beforeunload", (event) => {
  if (hasDraft()) event.preventDefault();
});
addEventListener("signedout", ({ detail }) => showSignIn(detail));
addEventListener("tokenended", ({ detail }) => {
  const dialog = [...document.querySelectorAll("dialog[open]")].at(-1);
  if (session.rule && dialog) offerSignInAgain(dialog, drawWho);
  else signOut(session.rule ? `${detail}; sign in again` : detail);
});
start().catch((error) => showSignIn(error.message));
