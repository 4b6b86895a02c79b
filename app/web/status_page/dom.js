// Creates and updates elements. Text is set as textContent, so users' text is never markup.

export const byId = (id) => document.getElementById(id);

export function make(tag, properties = {}, ...children) {
  const { dataset = {}, attributes = {}, ...rest } = properties;
  const element = Object.assign(document.createElement(tag), rest);
  Object.assign(element.dataset, dataset);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Updates the children of `parent` in place, one for each of `items`, so that focus, selection and transitions stay.
export function renew(parent, items, keyOf, create, update) {
  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  const known = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let before = parent.firstElementChild;
  for (const item of items) {
    const key = String(keyOf(item));
    let child = known.get(key);
    if (child === undefined) {
      child = create(item);
      child.dataset.key = key;
    }
    known.delete(key);
    update(child, item);
    if (child === before) before = before.nextElementSibling;
    else parent.insertBefore(child, before);
  }
  for (const gone of known.values()) gone.remove();
  if (focused !== null && focused !== document.activeElement) refocus(focused, parent);
}

// An element loses the focus when it moves. If it is gone, its list takes the focus, so that the keyboard keeps its place.
function refocus(element, list) {
  if (!element.isConnected) list.tabIndex = -1;
  (element.isConnected ? element : list).focus({ preventScroll: true });
}
