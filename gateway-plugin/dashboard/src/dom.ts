// DOM helpers. Strings are only inserted as text, and the content security policy forbids inline styles and scripts.

type Child = Node | string | null | undefined;
type Attributes = Record<string, string | number | boolean | null | undefined>;

/** Creates an HTML element. Absent children, and attributes that are absent or `false`, are skipped. */
export function el<K extends keyof HTMLElementTagNameMap>(
  tag: K,
  attributes: Attributes = {},
  ...children: Child[]
): HTMLElementTagNameMap[K] {
  const element = document.createElement(tag);
  setAttributes(element, attributes);
  element.append(...children.filter((child): child is Node | string => child !== null && child !== undefined));
  return element;
}

export function svg(tag: string, attributes: Attributes = {}, ...children: Child[]): SVGElement {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  setAttributes(element, attributes);
  element.append(...children.filter((child): child is Node | string => child !== null && child !== undefined));
  return element;
}

function setAttributes(element: Element, attributes: Attributes): void {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    element.setAttribute(name, value === true ? '' : String(value));
  }
}

/** Sets the text only if it has changed, so that screen readers and layout are not disturbed. */
export function setText(element: Element, text: string): void {
  if (element.textContent === text) return;
  const { firstChild } = element;
  // Changing a text node is cheaper than replacing it.
  if (firstChild instanceof Text && !firstChild.nextSibling) firstChild.data = text;
  else element.textContent = text;
}

/** Words with punctuation between their characters, such as `10.0.12.34:8000` or `vllm-7d9c6b5f4-x2k9q`. */
const COMPOUND_WORD = /(\S*\w[-./:_]+\w\S*)/;

/** Creates an ID, which wraps only if it is longer than a whole line. It is never cut, because any part may be unique. */
export function identifier(text: string): HTMLElement {
  return el('span', { class: 'id' }, text);
}

/** Splits prose into nodes, so that line breaks fall between IDs. */
export function prose(text: string): (Node | string)[] {
  return text.split(COMPOUND_WORD).map((part, index) => (index % 2 === 1 ? identifier(part) : part));
}

/** Sets an element's text as `prose`, rendering the parts in `backticks` as code. */
export function setRich(element: Element, text: string): void {
  const parts = text.split(/`([^`]+)`/);
  if (element.textContent === parts.join('')) return;
  element.replaceChildren(
    ...parts.flatMap((part, index) => (index % 2 === 1 ? el('code', {}, ...prose(part)) : prose(part))),
  );
}

/** Sets an element's text as one `identifier`. */
export function setIdentifier(element: Element, text: string): void {
  if (element.textContent !== text) element.replaceChildren(identifier(text));
}

/** Sets an attribute if its value changed, or removes it if the value is `null`. */
export function attr(element: Element, name: string, value: string | null): void {
  if (value === null) element.removeAttribute(name);
  else if (element.getAttribute(name) !== value) element.setAttribute(name, value);
}

/** A labelled value in a description list. */
export interface Fact {
  root: HTMLElement;
  value: HTMLElement;
}

/** Creates a labelled value, which shows a dash until it is set. */
export function fact(name: string | Node): Fact {
  const value = el('dd', {}, '–');
  return { root: el('div', { class: 'fact' }, el('dt', {}, name), value), value };
}

/** A collapsible table that gives a canvas an accessible alternative. It is updated only while it is open. */
export class TextTable {
  readonly root: HTMLDetailsElement;
  private body = el('div', { class: 'table-scroll', tabindex: 0 });

  constructor(
    summary: string,
    private readonly rows: () => { head: string[]; rows: string[][] },
  ) {
    this.root = el('details', { class: 'as-table' }, el('summary', {}, summary), this.body);
    this.root.addEventListener('toggle', () => this.draw());
  }

  draw(): void {
    if (!this.root.open) return;

    const { head, rows } = this.rows();
    const headerRow = el('tr', {}, ...head.map((text) => el('th', { scope: 'col' }, text)));
    const bodyRows = rows.map(([name, ...cells]) =>
      el('tr', {}, el('th', { scope: 'row' }, name), ...cells.map((text) => el('td', {}, text))),
    );
    this.body.replaceChildren(el('table', {}, el('thead', {}, headerRow), el('tbody', {}, ...bodyRows)));
  }
}
