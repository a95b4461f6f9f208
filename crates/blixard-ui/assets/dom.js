// Updates the document from descriptions of elements. Elements that stay keep their focus, input and scroll position.
// Strings always become text nodes, so data of users is never read as markup.
// @ts-nocheck

const SVG = "http://www.w3.org/2000/svg";
/** The description from which each element was last updated. */
const described = new WeakMap();

/**
 * Describes an element. `name` may have classes, as in `p.hint`. Attributes are optional: `key` identifies the element
 * among its siblings, and functions are event handlers. Children are descriptions, text, arrays of them, or DOM nodes,
 * which are inserted unchanged. `null`, `undefined` and `false` are left out.
 * @type {(name: string, ...attributesAndChildren: (Content | object)[]) => Described}
 */
export function h(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const hasAttributes = children[0]?.constructor === Object && !children[0].tag;
  const { key, ...attributes } = hasAttributes ? children.shift() : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return { tag, key, attributes, children };
}

/** Makes the children of `parent` match the descriptions. @type {(parent: Element, ...children: Content[]) => void} */
export function patch(parent, ...children) {
  const identity = (description) => `${description.tag} ${description.key ?? description.attributes.class}`;
  const wanted = children.flat(Infinity).filter((child) => child != null && child !== false);
  const given = new Set(wanted.filter((child) => child instanceof Node));
  const reusable = Map.groupBy(parent.childNodes, (node) => {
    if (node instanceof Text) return "text";
    // A DOM node that the caller passes must not become the element of another description.
    return described.has(node) && !given.has(node) ? identity(described.get(node)) : null;
  });
  const nodes = wanted.map((child) => {
    if (child instanceof Node) return child;
    if (child.tag) return update(reusable.get(identity(child))?.shift() ?? create(parent, child.tag), child);
    const text = reusable.get("text")?.shift() ?? new Text();
    if (text.data !== String(child)) text.data = child;
    return text;
  });
  const kept = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!kept.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** Creates a DOM element from a description. @type {(description: Described) => HTMLElement} */
export function element(description) {
  return update(document.createElement(description.tag), description);
}

function create(parent, tag) {
  const isSvg = tag === "svg" || parent.namespaceURI === SVG;
  return isSvg ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function update(node, description) {
  const before = described.get(node)?.attributes ?? {};
  for (const name of Object.keys({ ...before, ...description.attributes })) {
    const value = description.attributes[name];
    if (value === before[name]) continue;
    if (name.startsWith("on")) node[name] = value;
    // The content security policy allows styles only through this property.
    else if (name === "style") node.style.cssText = value ?? "";
    // The attribute only sets the state before the first click.
    else if (name === "checked") node.checked = Boolean(value);
    else if (value == null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
  }
  described.set(node, description);
  patch(node, description.children);
  return node;
}
