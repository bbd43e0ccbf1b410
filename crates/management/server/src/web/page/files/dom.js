// Making elements. All text goes into text nodes or attributes, so nothing from outside becomes markup.

/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Properties */

const HANDLERS = /** @type {const} */ (["onclick", "oninput", "onchange", "onpointermove", "onpointerleave"]);

/**
 * @param {Content} content
 * @returns {Node[]}
 */
function nodes(content) {
  if (Array.isArray(content)) return content.flatMap(nodes);
  if (content === null || content === undefined || content === false || content === "") return [];
  return [content instanceof Node ? content : document.createTextNode(String(content))];
}

/**
 * @param {HTMLElement | SVGElement} element
 * @param {string} name
 * @param {string} value
 */
function setAttribute(element, name, value) {
  // The content security policy allows styles only through the object model.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

/**
 * @template {HTMLElement | SVGElement} E
 * @param {E} element
 * @param {Properties} properties
 * @param {Content} content
 */
function furnish(element, properties, content) {
  for (const [name, value] of Object.entries(properties)) {
    if (typeof value === "function") Object.assign(element, { [name]: value });
    else if (value !== false && value !== null && value !== undefined) setAttribute(element, name, value === true ? "" : String(value));
  }
  element.append(...nodes(content));
  return element;
}

/**
 * An element of HTML. A function among its properties is an event handler.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Properties} properties
 * @param {...Content} content
 */
export const h = (tag, properties = {}, ...content) => furnish(document.createElement(tag), properties, content);

/**
 * An element of SVG.
 * @param {keyof SVGElementTagNameMap} tag
 * @param {Properties} properties
 * @param {...Content} content
 */
export const svg = (tag, properties = {}, ...content) =>
  furnish(document.createElementNS("http://www.w3.org/2000/svg", tag), properties, content);

/**
 * @param {Element} parent
 * @param {...Content} content
 */
export const fill = (parent, ...content) => parent.replaceChildren(...nodes(content));

export const focusTitle = () => document.querySelector("h1")?.focus({ preventScroll: true });

/** @param {Node} node */
const identity = (node) => `${node.nodeName} ${node instanceof Element ? node.getAttribute("data-key") : ""}`;

/**
 * Makes the children of `parent` equal to `content`. Elements stay in place where they can, with their focus, selection and
 * scroll position. Siblings with different values of `data-key` are never taken for each other.
 * @param {Node} parent
 * @param {Content} content
 */
export function update(parent, content) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const old of [...parent.childNodes].reverse()) unused.get(identity(old))?.push(old) ?? unused.set(identity(old), [old]);
  const pairs = nodes(content).map((node) => ({ node, old: unused.get(identity(node))?.pop() }));
  for (const gone of [...unused.values()].flat()) gone.remove();
  pairs.forEach(({ node, old }, position) => {
    if (old) adopt(old, node);
    if (parent.childNodes[position] !== old || !old) parent.insertBefore(old ?? node, parent.childNodes[position] ?? null);
  });
}

/**
 * @param {Node} old
 * @param {Node} node
 */
function adopt(old, node) {
  if (!(old instanceof HTMLElement || old instanceof SVGElement) || !(node instanceof HTMLElement || node instanceof SVGElement)) {
    if (old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
    return;
  }
  for (const name of old.getAttributeNames()) if (name !== "open" && !node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) setAttribute(old, name, value);
  for (const name of HANDLERS) Object.assign(old, { [name]: node[name] });
  if (old instanceof HTMLInputElement && node instanceof HTMLInputElement && old !== document.activeElement) old.value = node.value;
  update(old, [...node.childNodes]);
}
