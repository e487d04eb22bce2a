// A sortable table. Row elements are reused between snapshots, which preserves the focus and any text selection.
import { attr, el, setIdentifier, setRich, setText } from './dom';
import { withTooltip } from './glossary';

export interface Column<Row> {
  name: string;
  label: string;
  /** The unit and time window, shown below the label. */
  note?: string;
  hint?: string;
  text(row: Row): string;
  /** Whether the text is one ID, even if it contains spaces. */
  isId?: boolean;
  /** The length of a bar below the text, from 0 to 1, or `null` for no bar. */
  bar?(row: Row): number | null;
  /** The numeric sort value. Columns without one are sorted by their text. */
  value?(row: Row): number | null;
  /** Sort in ascending order on the first click, because low values are the bad ones. */
  lowestFirst?: boolean;
  isAlarm?(row: Row): boolean;
  /** The verdict or severity whose colour marks the cell. */
  word?(row: Row): string;
}

export interface Sort<Row> {
  column: Column<Row>;
  ascending: boolean;
}

export interface TableSpec<Row> {
  label: string;
  /** The first column is the row header. */
  columns: Column<Row>[];
  id(row: Row): string;
  /** If set, each row header is a button that calls this function. */
  onSelect?(row: Row): void;
  onSort?(): void;
}

interface RowElements {
  root: HTMLElement;
  /** The elements that hold each column's text. */
  cells: HTMLElement[];
}

const COLLATOR = new Intl.Collator('en', { numeric: true });

export class Table<Row> {
  readonly root: HTMLElement;
  /** The current sort order, or `null` to keep the caller's order. */
  sort: Sort<Row> | null = null;
  private readonly headers: HTMLElement[];
  private readonly body = el('tbody');
  private readonly elements = new Map<string, RowElements>();
  private rows = new Map<string, Row>();

  constructor(private readonly spec: TableSpec<Row>) {
    this.headers = spec.columns.map((column) => this.createHeader(column));
    const table = el('table', { class: 'data' }, el('thead', {}, el('tr', {}, ...this.headers)), this.body);
    this.root = el('div', { class: 'scroll', role: 'region', 'aria-label': spec.label, tabindex: 0 }, table);
  }

  /** Updates the table to show `rows`, matching them to the existing elements by ID. */
  draw(rows: Row[]): void {
    const focused = document.activeElement;
    this.root.hidden = rows.length === 0;
    this.rows = new Map(sorted(rows, this.sort).map((row) => [this.spec.id(row), row]));

    for (const [id, { root }] of this.elements) {
      if (this.rows.has(id)) continue;
      root.remove();
      this.elements.delete(id);
    }

    // Walk the DOM and the sorted rows together, moving only the rows that are out of place.
    let next = this.body.firstChild;
    for (const [id, row] of this.rows) {
      const elements = this.elements.get(id) ?? this.createRow(id);
      this.fill(elements, row);
      if (elements.root === next) next = next.nextSibling;
      else this.body.insertBefore(elements.root, next);
    }

    // A row loses the focus when it is moved or removed, so restore it.
    if (focused instanceof HTMLElement && focused !== document.activeElement)
      (focused.isConnected ? focused : this.root).focus({ preventScroll: true });
  }

  /** Highlights the row whose details are open. */
  highlight(selected: string | null): void {
    for (const [id, { root }] of this.elements) attr(root, 'aria-current', id === selected ? 'true' : null);
  }

  /** Returns the highlighted row's button, so that the focus can return to it. */
  highlightedButton(): HTMLElement | null {
    return this.body.querySelector('[aria-current] button');
  }

  /** Creates a column header that sorts the table when clicked. */
  private createHeader(column: Column<Row>): HTMLElement {
    const button = column.hint
      ? withTooltip(column.label, column.hint)
      : el('button', { type: 'button' }, column.label);
    const header = el('th', { scope: 'col', class: cssClasses(column) }, button, el('small', {}, column.note));
    button.addEventListener('click', () => {
      // A second click reverses the order. By default, text starts ascending and numbers descending.
      const ascending = this.sort?.column === column ? !this.sort.ascending : (column.lowestFirst ?? !column.value);
      this.sort = { column, ascending };

      for (const other of this.headers) attr(other, 'aria-sort', null);
      attr(header, 'aria-sort', ascending ? 'ascending' : 'descending');
      this.draw([...this.rows.values()]);
      this.spec.onSort?.();
    });
    return header;
  }

  /** Creates and registers the empty elements for a row. */
  private createRow(id: string): RowElements {
    const name = this.spec.onSelect ? el('button', { type: 'button' }) : el('span');
    name.addEventListener('click', () => {
      const row = this.rows.get(id);
      if (row) this.spec.onSelect?.(row);
    });

    const cells = this.spec.columns
      .slice(1)
      .map((column) => el('td', { class: cssClasses(column), 'data-label': fullLabel(column) }));
    const elements = { root: el('tr', {}, el('th', { scope: 'row' }, name), ...cells), cells: [name, ...cells] };
    this.elements.set(id, elements);
    return elements;
  }

  private fill({ cells }: RowElements, row: Row): void {
    this.spec.columns.forEach((column, index) => {
      const cell = cells[index];
      if (!cell) return;

      const text = column.text(row);
      if (column.isId) setIdentifier(cell, text);
      else if (column.value) setText(cell, text);
      else setRich(cell, text);

      if (column.bar) setBar(cell, column.bar(row));
      if (column.word) attr(cell, 'data-word', column.word(row));
      if (column.isAlarm) attr(cell, 'data-alarm', column.isAlarm(row) ? 'true' : null);
    });
  }
}

/** Builds the `value` and `text` functions for a numeric column. */
export function numeric<Row>(
  value: (row: Row) => number | null,
  format: (value: number | null) => string,
): Pick<Column<Row>, 'value' | 'text'> {
  return { value, text: (row) => format(value(row)) };
}

/** Sorts rows. Unknown values come last in both directions. */
export function sorted<Row>(rows: Row[], sort: Sort<Row> | null): Row[] {
  if (!sort) return rows;
  const { value, text } = sort.column;
  const sign = sort.ascending ? 1 : -1;
  return rows.toSorted((one, other) => {
    if (!value) return sign * COLLATOR.compare(text(one), text(other));

    const a = value(one);
    const b = value(other);
    return a === null || b === null ? Number(a === null) - Number(b === null) : sign * (a - b);
  });
}

function setBar(cell: HTMLElement, fraction: number | null): void {
  attr(cell, 'data-bar', fraction === null ? null : '');
  cell.style.setProperty('--share', `${Math.round(100 * Math.min(1, fraction ?? 0))}%`);
}

function cssClasses<Row>({ name, value, bar }: Column<Row>): string {
  if (bar) return `c-${name} gauge`;
  return value ? `c-${name} number` : `c-${name}`;
}

/** Returns the label that a cell carries on a phone, where it has no column header above it. */
function fullLabel<Row>({ label, note }: Column<Row>): string {
  return note ? `${label}, ${note}` : label;
}
