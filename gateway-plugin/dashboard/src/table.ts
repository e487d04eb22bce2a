// A sortable table. Rows keep their elements between snapshots, so that the focus and selected text stay.
import { attr, el, setText } from './dom';
import { explained } from './glossary';

export interface Column<Row> {
  name: string;
  label: string;
  /** Unit and window, below the label. */
  note?: string;
  hint?: string;
  text(row: Row): string;
  /** Makes the column numeric. Other columns are sorted by their text. */
  value?(row: Row): number | null;
  /** Low values are the bad ones, so they come first. */
  lowestFirst?: boolean;
  isAlarm?(row: Row): boolean;
}

export interface Sort<Row> {
  column: Column<Row>;
  ascending: boolean;
}

export interface TableSpec<Row> {
  label: string;
  /** The first column names the row. */
  columns: Column<Row>[];
  id(row: Row): string;
  /** Makes the name of each row a button. */
  select?(row: Row): void;
  sorted?(): void;
}

interface Line {
  root: HTMLElement;
  /** The elements that contain the texts. */
  cells: HTMLElement[];
}

const COLLATOR = new Intl.Collator('en', { numeric: true });

export class Table<Row> {
  readonly root: HTMLElement;
  /** `null` keeps the given order. */
  sort: Sort<Row> | null = null;
  private readonly headers: HTMLElement[];
  private readonly body = el('tbody');
  private readonly lines = new Map<string, Line>();
  private rows = new Map<string, Row>();

  constructor(private readonly spec: TableSpec<Row>) {
    this.headers = spec.columns.map((column) => this.header(column));
    const table = el('table', { class: 'data' }, el('thead', {}, el('tr', {}, ...this.headers)), this.body);
    this.root = el('div', { class: 'scroll', role: 'region', 'aria-label': spec.label, tabindex: 0 }, table);
  }

  draw(rows: Row[]): void {
    const focused = document.activeElement;
    this.root.hidden = rows.length === 0;
    this.rows = new Map(sorted(rows, this.sort).map((row) => [this.spec.id(row), row]));
    for (const [id, { root }] of this.lines) {
      if (this.rows.has(id)) continue;
      root.remove();
      this.lines.delete(id);
    }
    let next = this.body.firstChild;
    for (const [id, row] of this.rows) {
      const line = this.lines.get(id) ?? this.line(id);
      this.fill(line, row);
      if (line.root === next) next = next.nextSibling;
      else this.body.insertBefore(line.root, next);
    }
    // Moving or removing a row takes the focus from it.
    if (focused instanceof HTMLElement && focused !== document.activeElement) (focused.isConnected ? focused : this.root).focus({ preventScroll: true });
  }

  /** Marks the row whose details are shown. */
  mark(selected: string | null): void {
    for (const [id, { root }] of this.lines) attr(root, 'aria-current', id === selected ? 'true' : null);
  }

  /** Returns the button of the marked row. */
  marked(): HTMLElement | null {
    return this.body.querySelector('[aria-current] button');
  }

  private header(column: Column<Row>): HTMLElement {
    const button = column.hint ? explained(column.label, column.hint) : el('button', { type: 'button' }, column.label);
    const header = el('th', { scope: 'col', class: classes(column) }, button, el('small', {}, column.note));
    button.addEventListener('click', () => {
      const ascending = this.sort?.column === column ? !this.sort.ascending : (column.lowestFirst ?? !column.value);
      this.sort = { column, ascending };
      for (const other of this.headers) attr(other, 'aria-sort', null);
      attr(header, 'aria-sort', ascending ? 'ascending' : 'descending');
      this.draw([...this.rows.values()]);
      this.spec.sorted?.();
    });
    return header;
  }

  private line(id: string): Line {
    const name = this.spec.select ? el('button', { type: 'button' }) : el('span');
    name.addEventListener('click', () => {
      const row = this.rows.get(id);
      if (row) this.spec.select?.(row);
    });
    const cells = this.spec.columns.slice(1).map((column) => el('td', { class: classes(column) }));
    const line = { root: el('tr', {}, el('th', { scope: 'row' }, name), ...cells), cells: [name, ...cells] };
    this.lines.set(id, line);
    return line;
  }

  private fill({ cells }: Line, row: Row): void {
    this.spec.columns.forEach((column, at) => {
      const cell = cells[at];
      if (!cell) return;
      setText(cell, column.text(row));
      if (column.isAlarm) attr(cell, 'data-alarm', column.isAlarm(row) ? 'true' : null);
    });
  }
}

/** Returns the parts of a column that shows a number. */
export function numeric<Row>(value: (row: Row) => number | null, format: (value: number | null) => string): Pick<Column<Row>, 'value' | 'text'> {
  return { value, text: (row) => format(value(row)) };
}

/** Sorts rows. Unknown values come last in both directions. */
export function sorted<Row>(rows: Row[], sort: Sort<Row> | null): Row[] {
  if (!sort) return rows;
  const { value, text } = sort.column;
  const sign = sort.ascending ? 1 : -1;
  return rows.toSorted((one, other) => {
    if (!value) return sign * COLLATOR.compare(text(one), text(other));
    const [a, b] = [value(one), value(other)];
    return a === null || b === null ? Number(a === null) - Number(b === null) : sign * (a - b);
  });
}

function classes<Row>({ name, value }: Column<Row>): string {
  return value ? `c-${name} number` : `c-${name}`;
}
