// DOM helpers. Client-supplied strings are inserted only as text nodes, never parsed as HTML.
// Every string child is escaped. A caller that must keep text as it is passes a `Text` node.

import { escapeLine } from './escape.js';

export const byId = (id) => document.getElementById(id);

/** Flattens nested arrays of children and drops falsy entries. */
const present = (parts) => parts.flat(Infinity).filter(Boolean);

const nodes = (children) => present(children).map((child) => (child instanceof Node ? child : new Text(escapeLine(`${child}`))));

/** Creates an element with a class and children. Strings become text nodes. */
export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...nodes(children));
  return element;
}

/** Wraps a client-supplied string in an element that isolates its text direction. */
export const named = (text) => make('span', 'name', text);

/** Joins the non-empty parts with a separator. */
export const between = (separator, parts) => parts.filter((part) => present([part]).length).map((part, at) => [at > 0 && separator, part]);

export function link(href, className, ...children) {
  const element = make('a', className, children);
  element.href = href;
  return element;
}

/** Creates a button. `label` lets a screen reader distinguish buttons with the same text. */
export function button(text, label, onClick) {
  const element = make('button', '', text);
  element.type = 'button';
  element.setAttribute('aria-label', escapeLine(label));
  element.onclick = onClick;
  return element;
}

/** Creates a button that changes the cluster's state. It is disabled while that is impossible. */
export function actionButton(text, label, onClick) {
  return Object.assign(button(text, label, onClick), { className: 'action' });
}

/** Sets the identity of an element. `fill` never reuses an element for a different key. */
export function keyed(key, element) {
  element.dataset.key = key;
  return element;
}

/**
 * Updates an element's children in place to match `children`. Reusing the existing nodes preserves
 * the focus, the selection and a click in progress.
 */
export function fill(element, ...children) {
  const wanted = nodes(children);
  // A keyed child that comes or goes must not shift the others, which would replace them.
  const keyOf = (node) => node.dataset?.key;
  const wantedKeys = new Set(wanted.map(keyOf));
  for (const old of [...element.childNodes]) if (keyOf(old) !== undefined && !wantedKeys.has(keyOf(old))) old.remove();
  const oldKeys = new Set([...element.childNodes].map(keyOf));

  wanted.forEach((fresh, at) => {
    const old = element.childNodes[at];
    if (!old) element.append(fresh);
    else if (keyOf(old) !== undefined && keyOf(fresh) !== undefined && !oldKeys.has(keyOf(fresh))) old.before(fresh);
    else if (old.nodeName !== fresh.nodeName || keyOf(old) !== keyOf(fresh)) old.replaceWith(fresh);
    else if (old instanceof Element) adjust(old, fresh);
    else if (old.data !== fresh.data) old.data = fresh.data;
  });
  while (element.childNodes.length > wanted.length) element.lastChild.remove();
}

function adjust(old, fresh) {
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  fill(old, [...fresh.childNodes]);
}

/** Like `fill`, but hides the element if it ends up empty. */
export function fillOrHide(element, ...children) {
  fill(element, children);
  element.hidden = !element.firstChild;
}

/** Formats a message from the node as a sentence, with backquoted parts as `<code>`. */
export function sentence(text) {
  const parts = text.replace(/^[a-z]/, (first) => first.toUpperCase()).replace(/(?<![.?])$/, '.').split('`');
  return parts.map((part, at) => (at % 2 ? make('code', 'name', part) : part));
}
