// A small virtual DOM: elements are plain values, and `render` applies the differences to the
// document.
//
// h("li", { key: 7, class: "late" }, "text", h("b", {}, "more")) describes an element. Children are
// descriptions, texts, numbers, nothing (null, false), or lists of these. Strings are always text,
// never markup.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "g", "path", "circle", "line", "polyline", "text"]);
// The current value of an input is a property; its attribute is the initial value.
const PROPERTIES = new Set(["value", "checked"]);
// Characters that change the direction of all text after them.
const DIRECTION_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;

// Replace these characters with escape sequences, so that a name cannot reverse a sentence.
const printable = (value) => (
  String(value).replace(DIRECTION_CONTROLS, (control) => `\\u${control.charCodeAt(0).toString(16)}`)
);

export function h(tag, props, ...children) {
  return { tag, props: props ?? {}, key: props?.key, children: describeAll(children) };
}

const isPresent = (child) => (
  child !== null && child !== undefined && child !== false && child !== ""
);
const describe = (child) => (typeof child === "object" ? child : { text: printable(child) });
const describeAll = (children) => children.flat(Infinity).filter(isPresent).map(describe);

// The current descriptions by element.
const shown = new WeakMap();

// Replace the children of `parent`.
export function render(parent, descriptions) {
  const next = describeAll([descriptions]);
  if (!shown.has(parent)) parent.replaceChildren(); // remove the static content of the document
  patchChildren(parent, shown.get(parent) ?? [], next);
  shown.set(parent, next);
}

function patchChildren(parent, before, next) {
  const old = new Map(before.map((description, index) => [name(description, index), description]));
  // Remove elements first. Otherwise, those after them would be moved, and would lose the focus.
  const kept = new Set(next.map(name));
  for (const [key, { node }] of old) if (!kept.has(key)) node.remove();
  let at = parent.firstChild;
  next.forEach((description, index) => {
    const known = old.get(name(description, index));
    if (known) {
      old.delete(name(description, index));
      patch(known, description);
    } else {
      create(description);
    }
    if (description.node === at) at = at.nextSibling;
    else parent.insertBefore(description.node, at);
  });
}

// Descriptions with the same name refer to the same element.
function name({ tag = "", key }, index) {
  return key === undefined ? `${index} ${tag}` : `key ${tag} ${key}`;
}

function create(description) {
  const { tag, props, children } = description;
  if (tag === undefined) {
    description.node = document.createTextNode(description.text);
    return;
  }
  description.node = SVG_TAGS.has(tag)
    ? document.createElementNS(SVG, tag)
    : document.createElement(tag);
  patchProps(description.node, {}, props);
  patchChildren(description.node, [], children);
  props.created?.(description.node);
}

function patch(before, next) {
  next.node = before.node;
  if (next.tag === undefined) {
    if (before.text !== next.text) next.node.data = next.text;
    return;
  }
  patchProps(next.node, before.props, next.props);
  patchChildren(next.node, before.children, next.children);
}

function patchProps(node, before, next) {
  for (const key of Object.keys(before)) if (!(key in next)) set(node, key, null);
  for (const [key, value] of Object.entries(next)) if (before[key] !== value) set(node, key, value);
}

function set(node, key, value) {
  if (key === "key" || key === "created") return;
  if (key.startsWith("on") || PROPERTIES.has(key)) node[key] = value;
  else if (value === null || value === undefined || value === false) node.removeAttribute(key);
  else node.setAttribute(key, value === true ? "" : printable(value));
}
