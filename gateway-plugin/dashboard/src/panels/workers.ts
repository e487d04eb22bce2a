// Workers with their state and their coverage in each replica, a search for any worker, and the details of one.
import './workers.css';

import { hatch, surface } from '../canvas';
import { attr, el, setText } from '../dom';
import { feedWords } from '../feeds';
import { count, duration } from '../format';
import { explain, explained } from '../glossary';
import type { CoverageView, MeshSnapshot, WorkerView } from '../snapshot';
import { Panel, type Scene } from '../panel';
import { LiveSearch, searchSnapshot, stateOf, type Found } from '../search';
import type { Entry } from '../store';
import { TOO_OLD, withTables } from '../tables';
import { theme } from '../theme';
import { key } from './matrix';
import { WorkerDetails } from './worker-details';

/** The name and explanation of each value. */
const LABELS = {
  address: () => 'Address',
  state: () => explained('State', 'Up: it gets requests. Starting, drained and asleep are intended. Down: health checks fail. Stalled: it has requests and computes nothing. Ejected: it has failed several requests in a row.'),
  blocks: () => explain('block', 'Blocks'),
  replicas: () => explain('replica', 'Replicas'),
  lag: () => explained('Lag', 'Time between the newest blocks of this worker in the replicas, as last reported.'),
  feed: () => explain('feed', 'KV events'),
  about: () => 'Last report of events',
  owner: () => explain('owner', 'Read by'),
  standby: () => explain('standby', 'Standby'),
  feedlag: () => explained('Event delay', 'Time between the creation of a KV event and its reading.'),
  incarnation: () => explain('incarnation', 'Incarnation'),
  watermark: () => explain('watermark', 'Cut after'),
  cut: () => explain('cut', 'Last cut'),
  capacity: () => explain('capacity', 'Capacity'),
  requests: () => explain('in flight', 'Requests'),
  queued: () => explain('queued', 'Queued'),
};
/** The values in the table. The details have all. */
const CELLS = ['state', 'blocks', 'replicas', 'feed', 'owner', 'feedlag', 'cut', 'capacity', 'requests', 'queued'] as const;
const FAILING = ['down', 'stalled', 'ejected'];

interface Row {
  root: HTMLElement;
  name: HTMLElement;
  bars: HTMLCanvasElement;
  cells: Record<(typeof CELLS)[number], HTMLElement>;
}

export class Workers extends Panel {
  private readonly rows = new Map<string, Row>();
  private readonly input = el('input', { type: 'search', placeholder: 'Search by ID, address or state', 'aria-label': 'Search for a worker; Enter opens the first one' });
  private readonly note = el('span', { class: 'quiet', role: 'status' });
  private readonly table = el('div', { class: 'workers', role: 'table', 'aria-label': 'Workers', tabindex: 0 });
  private readonly rowGroup = el('div', { role: 'rowgroup' });
  private readonly details = new WorkerDetails(new Map(Object.entries(LABELS).map(([name, label]) => [name, label()])), () => this.close());
  private readonly search = new LiveSearch(() => this.repaint());
  private scene: Scene | null = null;
  /** ID of the worker whose details are open. */
  private chosen: string | null = null;
  /** Enter was pressed, and the first result is opened when it is known. */
  private opensFirst = false;
  private lastCut = new Map<string, number>();
  private cutVersion = -1;

  constructor() {
    super('workers', 'Workers', 'Failing workers come first, then those on which replicas differ. Select a worker to see its details.');
    this.legend.append(key('bar', 'blocks by gateway'), key('bar-differs', 'differs'), key('hatched', 'unknown'));
    const head = el('div', { class: 'worker head', role: 'row' }, el('span', { role: 'columnheader', class: 'name' }, 'Worker'), el('span', { role: 'columnheader', class: 'bars' }, explain('coverage', 'Coverage')),
      ...CELLS.map((name) => el('span', { role: 'columnheader', class: `c-${name}` }, LABELS[name]())));
    this.table.append(el('div', { role: 'rowgroup' }, head), this.rowGroup);
    this.body.append(el('div', { class: 'worker-search' }, this.input, this.note), this.details.root, this.table);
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
    const { snapshot, entry, order } = scene;
    if (snapshot.workers.length === 0) return 'There are no workers.';
    if (this.body.clientWidth === 0) return null;
    this.recentCuts(scene);
    const text = this.input.value.trim();
    const found = this.find(scene, text);
    const { workers } = found;
    attr(this.table, 'data-feeds', workers.some(({ feed }) => feed) ? 'true' : null);
    attr(this.table, 'data-cuts', workers.some(({ id }) => this.lastCut.has(id)) ? 'true' : null);
    this.table.hidden = workers.length === 0;
    this.arrange(workers);
    // All bars have the same room. Measuring it in each row would lay out the page again each time.
    const room = this.table.querySelector('.bars')?.clientWidth ?? 120;
    for (const worker of workers) this.fill(this.row(worker.id), worker, entry, order, room);
    setText(this.note, scene.note + describe(found, text));
    this.showDetails(workers, entry);
    return null;
  }

  private repaint(): void {
    if (this.scene) this.paint(this.scene);
  }

  /** The gateway has all workers, but only of the present. */
  private find({ snapshot, entry, store, connection }: Scene, text: string): Found {
    const asks = text !== '' && snapshot.workers_hidden > 0 && connection.kind === 'live' && entry === store.last();
    return asks ? this.search.find(snapshot, text) : searchSnapshot(snapshot, text);
  }

  /** Puts the rows into the order of the workers. */
  private arrange(workers: WorkerView[]): void {
    const focused = document.activeElement;
    for (const [id, row] of this.rows) {
      if (workers.some((worker) => worker.id === id)) continue;
      row.root.remove();
      this.rows.delete(id);
    }
    workers.forEach(({ id }, at) => {
      const { root } = this.row(id);
      if (this.rowGroup.children[at] !== root) this.rowGroup.insertBefore(root, this.rowGroup.children[at] ?? null);
    });
    // Moving a row takes the focus from it.
    if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
  }

  private showDetails(workers: WorkerView[], entry: Entry): void {
    const opened = this.opensFirst && !this.search.isWaitingFor(this.input.value.trim()) ? workers[0] : undefined;
    if (opened) [this.chosen, this.opensFirst] = [opened.id, false];
    const worker = workers.find(({ id }) => id === this.chosen);
    if (worker) this.details.show(worker, entry.snapshot, this.values(worker, entry));
    else if (this.chosen !== null) this.details.showMissing(this.chosen);
    else this.details.root.hidden = true;
    if (opened) this.details.root.focus();
  }

  private close(): void {
    const from = this.input.value === '' ? this.rows.get(this.chosen ?? '')?.name : undefined;
    (from ?? this.input).focus();
    this.chosen = null;
    this.repaint();
  }

  /** Finds the last cut of each worker before the cursor. */
  private recentCuts({ store, cursor }: Scene): void {
    const end = cursor.index() + 1;
    if (this.cutVersion !== end - 1) this.lastCut.clear();
    const from = this.cutVersion === end - 1 ? end - 1 : 0;
    for (const { t_ms, derived } of store.entries.slice(from, end)) for (const { worker } of derived.cuts) this.lastCut.set(worker, t_ms);
    this.cutVersion = end;
  }

  private row(id: string): Row {
    const known = this.rows.get(id);
    if (known) return known;
    const name = el('button', { type: 'button' }, id);
    name.addEventListener('click', () => {
      this.chosen = id;
      this.repaint();
      this.details.root.focus();
    });
    const bars = el('canvas', { role: 'img' });
    const cells = Object.fromEntries(CELLS.map((cell) => [cell, el('span', { role: 'cell', class: `c-${cell}` })])) as Row['cells'];
    const root = el('div', { class: 'worker', role: 'row' }, el('span', { role: 'rowheader', class: 'name' }, name), el('span', { role: 'cell', class: 'bars' }, bars), ...CELLS.map((cell) => cells[cell]));
    const made = { root, name, bars, cells };
    this.rows.set(id, made);
    return made;
  }

  private fill(row: Row, worker: WorkerView, entry: Entry, order: number[], room: number): void {
    const values = this.values(worker, entry);
    for (const name of CELLS) setText(row.cells[name], values[name] ?? '–');
    attr(row.root, 'data-differs', worker.differs ? 'true' : null);
    attr(row.root, 'data-failing', FAILING.includes(stateOf(worker)) ? 'true' : null);
    attr(row.cells.feed, 'data-feed', feedWords(worker.feed).mark);
    this.bars(row.bars, worker, entry.snapshot, order, room);
  }

  /** Returns the values of a worker as text; `null` for those that do not apply to it. */
  private values(worker: WorkerView, { snapshot, t_ms }: Entry): Record<keyof typeof LABELS, string | null> {
    const { known, common, most } = replicas(worker, snapshot);
    const watermarks = known.flatMap(([, , , watermark]) => watermark ?? []);
    const newest = known.flatMap(([, , , , at]) => at ?? []);
    const incarnations = [...new Set(known.map(([incarnation]) => incarnation))].sort((a, b) => b - a);
    const cutAt = this.lastCut.get(worker.id);
    const feed = worker.feed ? feedWords(worker.feed) : null;
    return {
      address: worker.url ?? 'not configured on this gateway',
      state: stateOf(worker),
      blocks: known.length === 0 ? '–' : count(most),
      replicas: agreement(known, common, worker.differs),
      lag: newest.length < 2 ? null : spread(newest),
      feed: feed?.state ?? null, about: feed?.about ?? null, owner: feed?.owner ?? null, standby: feed?.standby ?? null, feedlag: feed?.lag ?? null,
      incarnation: incarnations.length === 0 ? null : incarnations.join(' / '),
      watermark: watermarks.length === 0 ? null : `${duration(Math.max(0, snapshot.t_ms - Math.max(...watermarks)))} without use`,
      cut: cutAt === undefined || watermarks.length === 0 ? null : `${duration(Math.max(0, t_ms - cutAt))} ago`,
      capacity: worker.capacity_tokens === null ? 'unknown' : `${count(worker.capacity_tokens)} ${worker.capacity_source ?? ''}`.trim(),
      requests: count(worker.requests),
      queued: count(worker.queued_tokens),
    };
  }

  private bars(canvas: HTMLCanvasElement, worker: WorkerView, snapshot: MeshSnapshot, order: number[], room: number): void {
    const shown = order.filter((at) => !snapshot.gateways[at]?.left);
    const { common, most } = replicas(worker, snapshot);
    const wide = Math.max(0.5, Math.min(18, room / Math.max(1, shown.length)));
    const [width, height] = [Math.ceil(wide * shown.length), 24];
    const { context } = surface(canvas, width, height);
    const colours = theme();
    shown.forEach((at, place) => {
      const coverage = worker.by[at] ?? null;
      const [x, w] = [place * wide, Math.max(1, wide - (wide > 4 ? 2 : 0.5))];
      context.fillStyle = coverage ? colours.line : hatch();
      context.fillRect(x, coverage ? height - 1 : 2, w, coverage ? 1 : height - 2);
      if (!coverage) return;
      const tall = most > 0 ? Math.max(coverage[1] > 0 ? 2 : 0, (coverage[1] / most) * (height - 2)) : 0;
      const differs = worker.differs && common !== null && coverage[2] !== common;
      context.fillStyle = differs ? colours.bad : colours.accent;
      context.fillRect(x, height - tall, w, tall);
      if (differs) {
        context.fillStyle = colours.panel;
        for (let y = height - tall + 2; y < height; y += 4) context.fillRect(x, y, w, 1.2);
      }
    });
    attr(canvas, 'aria-label', shown.map((at) => `${snapshot.gateways[at]?.name}: ${worker.by[at] ? `${worker.by[at]?.[1]} blocks` : 'unknown'}`).join(', '));
    attr(canvas, 'title', canvas.getAttribute('aria-label'));
  }
}

function describe({ workers, matches, unsearched }: Found, text: string): string {
  if (text === '') return unsearched === 0 ? '' : `${workers.length} of ${count(workers.length + unsearched)} workers are listed, those with problems first.`;
  const found = `${count(matches)} found${matches > workers.length ? `, ${workers.length} listed` : ''}.`;
  return unsearched === 0 ? found : `${found} This snapshot does not contain ${count(unsearched)} other workers; they can only be searched live.`;
}

/** Returns the coverage of a worker at the gateways that have not left, its most common digest, and its largest number of blocks. */
function replicas(worker: WorkerView, snapshot: MeshSnapshot): { known: CoverageView[]; common: string | null; most: number } {
  const known = worker.by.filter((coverage, at): coverage is CoverageView => coverage !== null && !snapshot.gateways[at]?.left);
  return { known, common: mostCommon(known.map(([, , digest]) => digest)), most: Math.max(0, ...known.map(([, blocks]) => blocks)) };
}

function mostCommon(digests: string[]): string | null {
  const counts = new Map<string, number>();
  for (const digest of digests) counts.set(digest, (counts.get(digest) ?? 0) + 1);
  return [...counts].sort(([, a], [, b]) => b - a)[0]?.[0] ?? null;
}

function agreement(known: CoverageView[], common: string | null, differs: boolean): string {
  if (known.length === 0) return 'no report';
  const same = known.filter(([, , digest]) => digest === common).length;
  if (same === known.length) return known.length === 1 ? '1 report' : `${known.length} equal`;
  return differs ? `${same} of ${known.length} equal` : `${same} of ${known.length}, in flight`;
}

function spread(newest: number[]): string {
  const ms = Math.max(...newest) - Math.min(...newest);
  return ms === 0 ? 'none' : duration(ms);
}
