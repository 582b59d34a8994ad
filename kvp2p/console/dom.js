// Builds and updates elements. Texts always become text nodes, so data never becomes markup.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);

// el("a.quiet", {href}, "text"). Attributes and children that are null or false are left out.
export function el(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  if (classes.length) node.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node[name] = value;
    else if (isPresent(value)) node.setAttribute(name, value === true ? "" : value);
  }
  return fill(node, children);
}

export function fill(node, ...children) {
  node.replaceChildren(...children.flat(Infinity).filter(isPresent));
  return node;
}

// Like `fill`, but keep the nodes that are there. So focus and selected text survive a refresh.
// Of the event handlers, only `onclick` is renewed. An element with `data-id` is kept only for that
// id. So a focused button never comes to act on another row.
export function patch(node, ...children) {
  patchChildren(node, el("div", {}, children));
}

function patchChildren(node, model) {
  const wanted = [...model.childNodes];
  const wantedIds = new Set(wanted.map(idOf));
  // Remove these first: to move the others past them would take their focus.
  for (const old of [...node.children]) if (!wantedIds.has(idOf(old))) old.remove();
  wanted.forEach((child, index) => {
    const old = node.childNodes[index];
    if (!old) node.append(child);
    else if (idOf(old) !== idOf(child)) old.before(child);
    else if (old.nodeName !== child.nodeName) old.replaceWith(child);
    else if (old instanceof Element) patchElement(old, child);
    else if (old.data !== child.data) old.data = child.data;
  });
  while (node.childNodes.length > wanted.length) node.lastChild.remove();
}

function idOf(node) {
  return node.dataset?.id;
}

function patchElement(node, model) {
  for (const name of node.getAttributeNames()) {
    if (!model.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  node.onclick = model.onclick;
  patchChildren(node, model);
}

function isPresent(value) {
  return value != null && value !== false;
}

// Let the browser save a file. Its type is never one that a browser would show or run.
export function download(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  el("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
