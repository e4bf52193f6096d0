// Creates and updates elements. All text is added as text nodes, so markup in names, paths or log lines stays text.

const SVG = "http://www.w3.org/2000/svg";

/**
 * Creates an HTML element. `props` are attributes; a function is an event listener, and `style` is an object. Children
 * that are null, undefined or false are left out.
 */
export function h(tag, props, ...children) {
  return fill(document.createElement(tag), props, children);
}

/** As `h`, for elements of SVG. */
export function s(tag, props, ...children) {
  return fill(document.createElementNS(SVG, tag), props, children);
}

function fill(element, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (name === "style") setStyle(element, value);
    else set(element, name, value);
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

/** Sets an attribute if it differs. `true` is an attribute without value; null, undefined and false remove it. */
export function set(element, name, value) {
  if (value === null || value === undefined || value === false) element.removeAttribute(name);
  else {
    const text = value === true ? "" : String(value);
    if (element.getAttribute(name) !== text) element.setAttribute(name, text);
  }
}

/** Sets properties of the style. The security policy forbids the attribute `style`, but not this. */
export function setStyle(element, style) {
  for (const [name, value] of Object.entries(style)) element.style.setProperty(name, value);
}

/** Replaces the text of an element if it differs, so that a selection survives. */
export function text(element, value) {
  if (element.textContent !== String(value)) element.textContent = value;
}

/** Sets the options of a `select`, each a value and a name. The chosen value stays if it is among them. */
export function fillSelect(select, options) {
  if (select.dataset.options === JSON.stringify(options)) return;
  select.dataset.options = JSON.stringify(options);
  const { value } = select;
  select.replaceChildren(...options.map(([key, name]) => h("option", { value: key }, name)));
  if (options.some(([key]) => key === value)) select.value = value;
}

/**
 * Makes the children of `parent` match `items`. An element is kept for as long as its item's key is listed, so it keeps
 * focus and scroll position. `create(item)` returns an element, and `update(element, item)` fills it.
 */
export function list(parent, items, key, create, update) {
  const known = (parent.rows ??= new Map());
  const keys = new Set(items.map(key));
  for (const [id, element] of known) {
    if (!keys.has(id)) {
      element.remove();
      known.delete(id);
    }
  }
  let next = parent.firstElementChild;
  for (const item of items) {
    const id = key(item);
    let element = known.get(id);
    if (!element) {
      element = create(item);
      known.set(id, element);
    }
    update(element, item);
    if (element === next) next = next.nextElementSibling;
    else parent.insertBefore(element, next);
  }
}
