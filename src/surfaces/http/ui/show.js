// Makes and updates elements. What clients wrote reaches the page as text nodes alone, and stays text.

export const byId = (id) => document.getElementById(id);

/** Leaves out the empty parts of a text, and flattens its lists. */
const present = (parts) => parts.flat(Infinity).filter(Boolean);

/** An element of a class with children; texts among them become text nodes. */
export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...present(children));
  return element;
}

/** A name or text that a client chose. */
export const named = (text) => make('span', 'name', text);

/** The parts that are not empty, with a separator between them. */
export const between = (separator, parts) => parts.filter((part) => present([part]).length).map((part, at) => [at > 0 && separator, part]);

export function link(href, className, ...children) {
  const element = make('a', className, children);
  element.href = href;
  return element;
}

/** `label` tells a screen reader which of several equal buttons this is. */
export function button(text, label, onClick) {
  const element = make('button', '', text);
  element.type = 'button';
  element.setAttribute('aria-label', label);
  element.onclick = onClick;
  return element;
}

/** Marks what an element stands for. `fill` never turns it into the element of something else. */
export function keyed(key, element) {
  element.dataset.key = key;
  return element;
}

/** Gives an element these children by changing the ones that it has, so that focus, selection and a begun click stay. */
export function fill(element, ...children) {
  const wanted = present(children).map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  wanted.forEach((fresh, at) => {
    const old = element.childNodes[at];
    if (!old) element.append(fresh);
    else if (old.nodeName !== fresh.nodeName || old.dataset?.key !== fresh.dataset?.key) old.replaceWith(fresh);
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

/** Fills an element, and hides it if that leaves it empty. */
export function tell(element, ...children) {
  fill(element, children);
  element.hidden = !element.firstChild;
}

/** A message of the node as a sentence, with code in place of its backquotes. */
export function sentence(text) {
  const parts = text.replace(/^[a-z]/, (first) => first.toUpperCase()).replace(/(?<![.?])$/, '.').split('`');
  return parts.map((part, at) => (at % 2 ? make('code', 'name', part) : part));
}
