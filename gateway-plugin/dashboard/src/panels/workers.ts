// The workers page: a sortable table, a search across the whole fleet, and the selected worker's details.
import { el, setText } from '../dom';
import { count, modelName, pluralize, wholePercent } from '../format';
import { Panel, type Scene } from '../panel';
import { resultColumns } from '../results';
import { LiveSearch, searchSnapshot, stateOf, type SearchResult } from '../search';
import type { ListedWorker } from '../snapshot';
import { Table, numeric, sorted, type Column } from '../table';
import { TOO_OLD, withTables } from '../tables';
import { WorkerDetails } from './worker-details';

/** IDs up to this length, such as addresses, get a narrow column. */
const SHORT_ID_CHARS = 22;
const FAILING_STATES = ['down', 'stalled', 'ejected'];

/** The columns that the gateway can rank the whole fleet by, each with a description of the top workers. */
const RANKINGS: Record<string, string> = {
  rate: 'the most requests',
  errors: 'the most errors',
  ttft: 'the highest TTFT',
  tpot: 'the highest TPOT',
  cached: 'the lowest cache hit rate',
};

/** What an operator scans. Everything else is in the worker's details. */
const COLUMNS: Column<ListedWorker>[] = [
  { name: 'name', label: 'Worker', isId: true, text: ({ id }) => id },
  { name: 'model', label: 'Model', isId: true, text: ({ pool }) => modelName(pool ?? '–') },
  { name: 'zone', label: 'Zone', isId: true, text: ({ zone }) => zone ?? '–' },
  { name: 'state', label: 'State', text: describeState, word: stateColour },
  ...resultColumns().filter(({ name }) => name !== 'p99'),
  {
    name: 'flight',
    label: 'In flight',
    note: 'now',
    hint: 'The requests that all gateways together have sent this worker, and the concurrency limit if there is one.',
    value: ({ requests }) => requests,
    text: ({ requests, concurrency_limit: limit }) =>
      limit ? `${count(requests)} of ${count(limit)}` : count(requests),
    bar: ({ requests, concurrency_limit: limit }) => (limit ? requests / limit : null),
  },
  {
    name: 'usage',
    label: 'KV usage',
    note: 'now',
    hint: 'The part of the KV cache that running requests occupy, according to the engine.',
    ...numeric(kvUsage, wholePercent),
    bar: kvUsage,
  },
];

export class Workers extends Panel {
  protected override showsWhenEmpty = true;
  private readonly input = el('input', {
    type: 'search',
    placeholder: 'Search by ID, model or state',
    'aria-label': 'Search for a worker; Enter opens the first one',
  });
  private readonly note = el('span', { class: 'quiet', role: 'status' });
  private hasZones = false;
  private table = this.createTable();
  private readonly details = new WorkerDetails(() => this.close());
  private readonly search = new LiveSearch(() => this.repaint());
  private scene: Scene | null = null;
  /** The ID of the worker whose details are open. */
  private selectedId: string | null = null;
  /** Set when the user presses Enter, so that the first result opens as soon as it arrives. */
  private shouldOpenFirst = false;

  constructor() {
    super(
      'workers',
      'Workers',
      'Workers with problems come first. Select a column to sort by it, and a worker to see its details.',
    );
    this.body.append(el('div', { class: 'toolbar' }, this.input, this.note), this.details.root, this.table.root);

    this.input.addEventListener('input', () => {
      this.selectedId = null;
      this.shouldOpenFirst = false;
      this.repaint();
    });
    this.input.addEventListener('keydown', (event) => {
      if (event.key !== 'Enter') return;
      this.shouldOpenFirst = true;
      this.repaint();
    });
  }

  /** Lists the workers that match the search, and refreshes the open details. */
  protected paint(atCursor: Scene): string | null {
    this.scene = atCursor;
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;
    const { snapshot, entry, store, connection } = scene;
    if (snapshot.workers.length === 0)
      return 'There are no workers. List them under `workers` in the configuration, or check service discovery.';

    this.setHasZones(snapshot.zones !== undefined);
    const text = this.input.value.trim();
    const column = this.table.sort?.column.name ?? '';
    const ranking = column in RANKINGS ? column : null;

    // A snapshot may omit workers. The gateway can search them all, but only in their current state.
    const needsAllWorkers = (text !== '' || ranking !== null) && snapshot.workers_hidden > 0;
    const queriesGateway = needsAllWorkers && connection.kind === 'live' && entry === store.last();
    const result = queriesGateway ? this.search.find(snapshot, text, ranking) : searchSnapshot(snapshot, text);

    this.table.draw(result.workers);
    this.root.classList.toggle(
      'short-ids',
      snapshot.workers.every(({ id }) => id.length <= SHORT_ID_CHARS),
    );
    setText(this.note, scene.note + statusLine(result, text, column));
    this.showDetails(result.workers, scene);
    return null;
  }

  private createTable(): Table<ListedWorker> {
    return new Table({
      label: 'Workers',
      columns: COLUMNS.filter(({ name }) => name !== 'zone' || this.hasZones),
      id: ({ id }) => id,
      onSelect: ({ id }) => this.open(id),
      onSort: () => this.repaint(),
    });
  }

  /** Adds or removes the zone column, which takes a new table. */
  private setHasZones(hasZones: boolean): void {
    if (hasZones === this.hasZones) return;
    this.hasZones = hasZones;

    const previous = this.table;
    this.table = this.createTable();
    previous.root.replaceWith(this.table.root);
  }

  private repaint(): void {
    if (this.scene) this.paint(this.scene);
  }

  /** Shows the selected worker's details, first selecting the top result if Enter was pressed. */
  private showDetails(workers: ListedWorker[], scene: Scene): void {
    const opened = this.shouldOpenFirst && !this.search.isWaiting() ? sorted(workers, this.table.sort)[0] : undefined;
    if (opened) {
      this.selectedId = opened.id;
      this.shouldOpenFirst = false;
    }

    const worker = workers.find(({ id }) => id === this.selectedId);
    if (worker) this.details.show(worker, scene);
    else if (this.selectedId !== null) this.details.showMissing(this.selectedId);
    else this.details.root.hidden = true;

    this.table.highlight(this.selectedId);
    if (opened) this.details.root.focus();
  }

  private open(id: string): void {
    this.selectedId = id;
    this.repaint();
    this.details.root.focus();
  }

  /** Closes the details, and returns the focus to the worker's row or to the search box. */
  private close(): void {
    const rowButton = this.input.value === '' ? this.table.highlightedButton() : null;
    (rowButton ?? this.input).focus();
    this.selectedId = null;
    this.repaint();
  }
}

function kvUsage({ kv_usage_percent }: ListedWorker): number | null {
  return typeof kv_usage_percent === 'number' ? kv_usage_percent / 100 : null;
}

/** Lists what is wrong with a worker, apart from its state. */
function problemsOf({ slowness, differs, feed }: ListedWorker): string[] {
  const problems = [];
  if (slowness !== null) problems.push(`${Math.round(slowness)}×\u00a0slower`);
  if (differs) problems.push('replicas differ');
  if (feed?.state === 'stale') problems.push('KV events stale');
  return problems;
}

function describeState(worker: ListedWorker): string {
  const parts = [stateOf(worker), ...problemsOf(worker)];
  if (worker.restarts > 0) parts.push(`${worker.restarts}\u00a0${pluralize(worker.restarts, 'restart')}`);
  return parts.join(', ');
}

function stateColour(worker: ListedWorker): string {
  const state = stateOf(worker);
  if (FAILING_STATES.includes(state)) return 'failing';
  if (problemsOf(worker).length > 0) return 'warning';
  return state === 'up' ? 'served' : 'unknown';
}

/** Says how many workers matched, and which ones are listed if the table is incomplete. */
function statusLine({ workers, matches, unsearched }: SearchResult, text: string, column: string): string {
  if (text !== '') {
    const found = `${count(matches)} found${matches > workers.length ? `, ${workers.length} listed` : ''}.`;
    return unsearched === 0
      ? found
      : `${found} This snapshot does not contain ${count(unsearched)} other workers; they can only be searched live.`;
  }

  if (matches + unsearched === workers.length) return '';
  const listed = `${workers.length} of ${count(matches + unsearched)} workers are listed`;
  if (unsearched === 0) return `${listed}: those with ${RANKINGS[column]}.`;
  return column === '' ? `${listed}, those with problems first.` : `${listed}, and only these are sorted.`;
}
