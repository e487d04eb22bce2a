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

/** Sets an element's text, rendering the parts in `backticks` as code. */
export function setRich(element: Element, text: string): void {
  const parts = text.split(/`([^`]+)`/);
  if (element.textContent !== parts.join(''))
    element.replaceChildren(...parts.map((part, index) => (index % 2 === 1 ? el('code', {}, part) : part)));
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

/** Creates a description list from facts. */
export function factList(attributes: Attributes, facts: Fact[]): HTMLElement {
  return el('dl', attributes, ...facts.map(({ root }) => root));
}

/** Sets a fact's value, optionally followed by a note in small type. */
export function setFact({ value }: Fact, text: string, note = ''): void {
  if (note === '') setText(value, text);
  else if (value.textContent !== `${text} ${note}`) value.replaceChildren(`${text} `, el('small', {}, note));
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
