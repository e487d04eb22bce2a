// Shows the output of `covey explain` for one request, laid out so that it fits any screen, with a link for a ticket.
import { el, prose, setRich, setText } from '../dom';
import { writeRoute } from '../route';
import { fetchExplanation } from '../source';
import { Table, type Column } from '../table';

/** The column at which a row's text starts, after its label. */
const TEXT_COLUMN = 11;
/** The label of the row that starts a table of workers. */
const TABLE_LABEL = 'compared';

/** A labelled row, with the unlabelled lines that continue it. */
export interface Row {
  label: string;
  lines: string[];
}

export class Explanation {
  private readonly title = el('h3', { id: 'request-title' });
  private readonly link = el('a');
  private readonly content = el('div', { class: 'explanation' });
  readonly root = el('section', { class: 'selection', tabindex: -1, 'aria-labelledby': 'request-title', hidden: true });
  private shownId = '';

  constructor(onClose: () => void) {
    const close = el('button', { type: 'button' }, 'Close');
    this.root.append(
      el('header', {}, this.title, close),
      this.content,
      el('p', { class: 'link' }, 'Link: ', this.link),
    );

    close.addEventListener('click', onClose);
    this.root.addEventListener('keydown', ({ key }) => {
      if (key === 'Escape') onClose();
    });
  }

  async show(id: string): Promise<void> {
    this.shownId = id;
    setRich(this.title, `Request ${id}`);
    this.link.href = writeRoute({ page: 'requests', time: null, request: id });
    setText(this.link, this.link.href);
    setText(this.content, 'Querying the gateways.');
    this.root.hidden = false;
    this.root.focus();

    const { isFound, text } = await fetchExplanation(id);
    if (this.shownId !== id) return;
    if (isFound) this.content.replaceChildren(...parseSections(text).map(drawSection));
    else setRich(this.content, text.charAt(0).toUpperCase() + text.slice(1));
  }
}

/** Splits an explanation into sections at its blank lines, and each section into rows. */
export function parseSections(text: string): Row[][] {
  return text
    .trimEnd()
    .split('\n\n')
    .map((section) => {
      const rows: Row[] = [];
      for (const line of section.split('\n')) {
        const label = line.slice(0, TEXT_COLUMN).trim();
        if (label !== '') rows.push({ label, lines: [] });
        rows.at(-1)?.lines.push(line.slice(TEXT_COLUMN));
      }
      return rows;
    });
}

function drawSection(rows: Row[]): HTMLElement {
  const items = rows.flatMap(({ label, lines }) => [
    el('dt', {}, label),
    label === TABLE_LABEL ? drawWorkers(lines) : el('dd', {}, ...prose(lines.join(' '))),
  ]);
  return el('dl', {}, ...items);
}

/** Draws the compared workers. The first line has the titles, and the lines after the table explain them. */
function drawWorkers([titles = '', ...lines]: string[]): HTMLElement {
  const columns = titles.split(/ +/).map((title, index): Column<string[]> => {
    const label = title.charAt(0) + title.slice(1).toLowerCase();
    const text = index === 0 ? describeWorker : (cells: string[]): string => cells[index] ?? '';
    return { name: title.toLowerCase(), label, text };
  });
  const isWorker = (line: string): boolean => / [\d,]+( +selected)?$/.test(line);
  const workers = lines.filter(isWorker).map((line) => line.split(/ +/));

  const table = new Table<string[]>({ label: 'Compared workers', columns, id: ([worker = '']) => worker });
  table.draw(workers);

  const notes = lines.filter((line) => !isWorker(line)).join(' ');
  return el('dd', { class: 'compared' }, table.root, el('p', { class: 'quiet' }, notes));
}

function describeWorker(cells: string[]): string {
  return cells.at(-1) === 'selected' ? `${cells[0]} (selected)` : `${cells[0]}`;
}
