// Rendering. A view is a function that returns a description of elements, built with `h`. `patch` changes the
// document only where it differs from that description, so an update keeps focus, selection and scroll position.
//
// Every string becomes a text node or an attribute value. Nothing here parses HTML, so keys, values and messages
// cannot inject markup.

const SVG = "http://www.w3.org/2000/svg";

/** The description from which each DOM node was last rendered, and its key among its siblings. */
const rendered = new WeakMap();

/**
 * Describes an element. `props` holds attributes, `on...` handlers, a `style` object and, in a list that can change,
 * a `key`. Children are descriptions, strings, numbers or arrays of them; `null` and `false` render nothing.
 */
export function h(tag, props, ...children) {
  return { tag, props: props ?? {}, children: children.flat(Infinity) };
}

/** Makes the children of `parent` match the descriptions in `children`. */
export function patch(parent, children) {
  const unused = new Map([...parent.childNodes].map((node) => [rendered.get(node)?.key ?? node, node]));
  const nodes = [];
  children.forEach((child, position) => {
    if (child == null || child === false) return;
    const key = `${child.tag}/${child.props?.key ?? `#${position}`}`;
    const node = unused.get(key) ?? create(child, parent);
    unused.delete(key);
    update(node, child);
    rendered.set(node, { key, description: child });
    nodes.push(node);
  });
  unused.forEach((node) => node.remove());
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function create({ tag }, parent) {
  if (!tag) return document.createTextNode("");
  const isSvg = tag === "svg" || parent.namespaceURI === SVG;
  return isSvg ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function update(node, description) {
  const old = rendered.get(node)?.description;
  if (old === description) return;
  if (!description.tag) {
    node.data = description;
    return;
  }
  for (const name in { ...old?.props, ...description.props }) {
    if (old?.props[name] !== description.props[name]) setProp(node, name, description.props[name]);
  }
  patch(node, description.children);
}

function setProp(element, name, value) {
  if (name === "key") return;
  if (name.startsWith("on")) {
    element[name] = value;
  } else if (name === "style") {
    // The Content-Security-Policy forbids the `style` attribute, but not this interface.
    for (const property of [...element.style]) element.style.removeProperty(property);
    for (const property in value) element.style.setProperty(property, value[property]);
  } else if (value == null || (value === false && !name.startsWith("aria-"))) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, value);
  }
}

/** Joins the class names that are not false. */
export function classes(...names) {
  return names.filter(Boolean).join(" ");
}

/** Caches the last result of `view`. While its arguments stay the same, `patch` skips the whole subtree. */
export function memo(view) {
  let last;
  return (...args) => {
    if (!last?.args.every((arg, i) => arg === args[i])) last = { args, result: view(...args) };
    return last.result;
  };
}

let app;

/** Renders `view` into `root`, now and on every `redraw`. */
export function mount(root, view) {
  app = { root, view };
  redraw();
}

/** Renders the page again. Call it after changing any state that a view reads. */
export function redraw() {
  const focused = document.activeElement;
  patch(app.root, app.view());
  // An element loses the focus when its row changes places.
  if (focused?.isConnected && document.activeElement === document.body) focused.focus({ preventScroll: true });
}
