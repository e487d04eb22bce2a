// The table of workers, a search for any worker, and the details of one.
import { el, setText } from '../dom';
import { feedWords } from '../feeds';
import { count } from '../format';
import { TERMS } from '../glossary';
import { Panel, type Scene } from '../panel';
import { resultColumns } from '../results';
import { LiveSearch, searchSnapshot, stateOf, type Found } from '../search';
import type { WorkerView } from '../snapshot';
import { Table, numeric, sorted, type Column } from '../table';
import { TOO_OLD, withTables } from '../tables';
import { WorkerDetails } from './worker-details';

const FAILING = ['down', 'stalled', 'ejected'];

/** The columns by which a gateway can rank all workers, and the workers that it then returns. */
const RANKINGS: Record<string, string> = {
  rate: 'the most requests',
  errors: 'the most errors',
  ttft: 'the highest TTFT',
  tpot: 'the slowest output',
  cached: 'the lowest cached share',
};

const COLUMNS: Column<WorkerView>[] = [
  { name: 'name', label: 'Worker', text: ({ id }) => id },
  { name: 'state', label: 'State', text: condition, isAlarm: (worker) => FAILING.includes(stateOf(worker)) || worker.slowness !== null || worker.differs },
  ...resultColumns(),
  { name: 'flight', label: 'In flight', note: 'requests, now', ...numeric(({ requests }) => requests, count) },
  { name: 'feed', label: 'KV events', hint: TERMS.feed, text: ({ feed }) => (feed ? feedWords(feed).state : '–'), isAlarm: ({ feed }) => feed?.state === 'stale' },
];

export class Workers extends Panel {
  protected override staysIfEmpty = true;
  private readonly input = el('input', { type: 'search', placeholder: 'Search by ID, address or state', 'aria-label': 'Search for a worker; Enter opens the first one' });
  private readonly note = el('span', { class: 'quiet', role: 'status' });
  private readonly table = new Table<WorkerView>({
    label: 'Table of workers',
    columns: COLUMNS,
    id: ({ id }) => id,
    select: ({ id }) => this.open(id),
    sorted: () => this.repaint(),
  });
  private readonly details = new WorkerDetails(() => this.close());
  private readonly search = new LiveSearch(() => this.repaint());
  private scene: Scene | null = null;
  /** ID of the worker whose details are open. */
  private chosen: string | null = null;
  /** Enter was pressed, and the first result is opened when it is known. */
  private opensFirst = false;

  constructor() {
    super('workers', 'Workers', 'Workers with problems come first. Select a column to sort by it, and a worker to see its details.');
    this.body.append(el('div', { class: 'toolbar' }, this.input, this.note), this.details.root, this.table.root);
    this.input.addEventListener('input', () => {
      [this.chosen, this.opensFirst] = [null, false];
      this.repaint();
    });
    this.input.addEventListener('keydown', (event) => {
      if (event.key !== 'Enter') return;
      this.opensFirst = true;
      this.repaint();
    });
  }

  protected paint(atCursor: Scene): string | null {
    this.scene = atCursor;
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;
    const { snapshot, entry, store, connection } = scene;
    if (snapshot.workers.length === 0) return 'There are no workers. List them under `workers` in the configuration, or check their discovery.';
    const text = this.input.value.trim();
    const column = this.table.sort?.column.name ?? '';
    const ranking = column in RANKINGS ? column : null;
    // The gateway has all workers, but only of the present.
    const asks = (text !== '' || ranking !== null) && snapshot.workers_hidden > 0 && connection.kind === 'live' && entry === store.last();
    const found = asks ? this.search.find(snapshot, text, ranking) : searchSnapshot(snapshot, text);
    this.table.draw(found.workers);
    setText(this.note, scene.note + describe(found, text, column));
    this.showDetails(found.workers, scene);
    return null;
  }

  private repaint(): void {
    if (this.scene) this.paint(this.scene);
  }

  private showDetails(workers: WorkerView[], scene: Scene): void {
    const opened = this.opensFirst && !this.search.isWaiting() ? sorted(workers, this.table.sort)[0] : undefined;
    if (opened) [this.chosen, this.opensFirst] = [opened.id, false];
    const worker = workers.find(({ id }) => id === this.chosen);
    if (worker) this.details.show(worker, scene);
    else if (this.chosen !== null) this.details.showMissing(this.chosen);
    else this.details.root.hidden = true;
    this.table.mark(this.chosen);
    if (opened) this.details.root.focus();
  }

  private open(id: string): void {
    this.chosen = id;
    this.repaint();
    this.details.root.focus();
  }

  private close(): void {
    const from = this.input.value === '' ? this.table.marked() : null;
    (from ?? this.input).focus();
    this.chosen = null;
    this.repaint();
  }
}

function condition(worker: WorkerView): string {
  const parts = [stateOf(worker)];
  if (worker.slowness !== null) parts.push(`${Math.round(worker.slowness)}× slower`);
  if (worker.differs) parts.push('replicas differ');
  return parts.join(', ');
}

function describe({ workers, matches, unsearched }: Found, text: string, column: string): string {
  if (text !== '') {
    const found = `${count(matches)} found${matches > workers.length ? `, ${workers.length} listed` : ''}.`;
    return unsearched === 0 ? found : `${found} This snapshot does not contain ${count(unsearched)} other workers; they can only be searched live.`;
  }
  if (matches + unsearched === workers.length) return '';
  const listed = `${workers.length} of ${count(matches + unsearched)} workers are listed`;
  if (unsearched === 0) return `${listed}: those with ${RANKINGS[column]}.`;
  return column === '' ? `${listed}, those with problems first.` : `${listed}, and only these are sorted.`;
}
