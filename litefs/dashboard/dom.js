// Builds elements, and updates the page in place. Text becomes text nodes only, never markup.

/** @import { Child } from "./types.js" */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Attributes */

const SVG_TAGS = new Set(["svg", "path"]);

/**
 * Makes an element. `name` is a tag with its classes, such as `p.muted`.
 * @param {string} name
 * @param {Attributes} [attributes]
 * @param {Child[]} children
 * @returns {Element}
 */
export function h(name, attributes = {}, ...children) {
  const [tag = "div", ...classes] = name.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes.filter(Boolean));
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== false && value != null)
      element.setAttribute(key, value === true ? "" : `${value}`);
  }
  element.append(...nodesOf(children));
  return element;
}

/** @param {Child} child @returns {Node[]} */
function nodesOf(child) {
  if (Array.isArray(child)) return child.flatMap(nodesOf);
  if (!child) return [];
  return [typeof child === "string" ? document.createTextNode(child) : child];
}

/**
 * Gives `parent` this content. Elements stay where they can, so that focus and selection survive.
 * @param {Element} parent
 * @param {Child} content
 */
export function patch(parent, content) {
  const [before, wanted] = [[...parent.childNodes], nodesOf(content)];
  for (const extra of before.slice(wanted.length)) extra.remove();
  wanted.forEach((next, index) => {
    const old = before[index];
    if (!old) parent.append(next);
    else if (old.nodeName !== next.nodeName) old.replaceWith(next);
    else if (old.isEqualNode(next)) return;
    else if (old instanceof Element && next instanceof Element) patchElement(old, next);
    else old.nodeValue = next.nodeValue;
  });
}

/** @param {Element} old @param {Element} next */
function patchElement(old, next) {
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patch(old, [...next.childNodes]);
}

/** A quoted word of a shell, or an escaped character. Either may hold a backtick. */
const QUOTED = /(?<![\p{L}\d])(?:\$'(?:\\.|[^'\\])*'|'[^']*'|"(?:\\.|[^"\\])*")|\\./suy;

/** Returns where the code that begins at `from` ends, or -1. @param {string} text @param {number} from */
function endOfCode(text, from) {
  for (let at = from; at < text.length;) {
    if (text[at] === "`") return at;
    QUOTED.lastIndex = at;
    at += QUOTED.exec(text)?.[0].length ?? 1;
  }
  return text.indexOf("`", from);
}

/**
 * Shows the parts of a text between backticks as code. A backtick in a name stays text: it stands
 * inside a word, or inside the quotes of a command.
 * @param {string} text
 * @returns {Child}
 */
export function prose(text) {
  /** @type {Child[]} */
  const parts = [];
  let done = 0;
  for (const { index } of text.matchAll(/(?<=^|[\s(])`/g)) {
    const end = index < done ? -1 : endOfCode(text, index + 1);
    if (end <= index + 1) continue;
    parts.push(text.slice(done, index), h("code", {}, text.slice(index + 1, end)));
    done = end + 1;
  }
  return [...parts, text.slice(done)];
}

/** @param {string} title @param {Child} aside @param {Child[]} content */
export function card(title, aside, ...content) {
  const head = h("div.card-head", {}, h("h2", {}, title), h("div.aside", {}, aside));
  return h("section.card", { "aria-label": title }, head, content);
}

/** @param {string} tone `good`, `warn`, `bad`, `accent` or `plain` @param {string} text */
export function badge(tone, text) {
  return h(`span.badge.${tone}`, {}, text);
}

/** @param {string} text */
export function empty(text) {
  return h("p.empty", {}, prose(text));
}

/** On a small screen each cell shows its heading. @param {string[]} headings @param {Child[][]} rows */
export function table(headings, rows) {
  /** @param {Child[]} cells */
  const row = (cells) =>
    h(
      "tr",
      {},
      cells.map((cell, index) => h("td", { "data-label": headings[index] }, h("div", {}, cell))),
    );
  const head = h(
    "tr",
    {},
    headings.map((heading) => h("th", { scope: "col" }, heading)),
  );
  return h("table", {}, h("thead", {}, head), h("tbody", {}, rows.map(row)));
}

/** Lists the values that are known. @param {[string, Child][]} pairs */
export function facts(pairs) {
  const known = pairs.filter(([, value]) => value);
  return h(
    "dl.facts",
    {},
    known.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
  );
}

/** @param {string} label */
export function searchField(label) {
  return h("input", {
    id: "search",
    type: "search",
    placeholder: label,
    "aria-label": label,
    maxlength: 200,
  });
}

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}
