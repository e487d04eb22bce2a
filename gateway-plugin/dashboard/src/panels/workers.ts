// Workers with their coverage in each replica, as small bars. Workers on which replicas differ are first.
import { hatch, surface } from '../canvas';
import { attr, el, setText } from '../dom';
import { feedWords } from '../feeds';
import { count, duration } from '../format';
import type { CoverageView, MeshSnapshot, WorkerView } from '../snapshot';
import { Panel, type Scene } from '../panel';
import type { Entry } from '../store';
import { theme } from '../theme';
import { key } from './matrix';

interface Row {
  root: HTMLElement;
  name: HTMLElement;
  bars: HTMLCanvasElement;
  cells: Record<(typeof CELLS)[number], HTMLElement>;
}

const CELLS = ['blocks', 'state', 'lag', 'feed', 'owner', 'standby', 'feedlag', 'incarnation', 'watermark', 'cut', 'capacity', 'requests', 'queued'] as const;
const HEADS: Record<(typeof CELLS)[number], [string, string]> = {
  blocks: ['Blocks', 'Largest number of blocks in a replica'],
  state: ['Replicas', 'Number of equal replicas'],
  lag: ['Lag', 'Time between the newest placements in the replicas'],
  feed: ['Feed', 'State of its KV events'],
  owner: ['Owner', 'Gateway that reads and publishes its events'],
  standby: ['Standby', 'Gateway that takes over if the owner fails'],
  feedlag: ['Feed lag', 'Delay between the creation of an event and its reading'],
  incarnation: ['Inc.', 'Incarnation of its cache'],
  watermark: ['Watermark age', 'Blocks that have not been used for this time are cut'],
  cut: ['Last cut', 'Time since the last cut in the stored snapshots'],
  capacity: ['Capacity', 'Tokens, with the source of the value'],
  requests: ['Requests', 'Requests in flight, over all live gateways'],
  queued: ['Queued', 'Queued prompt tokens, over all live gateways'],
};

export class Workers extends Panel {
  private readonly rows = new Map<string, Row>();
  private readonly hidden = el('p', { class: 'quiet' });
  private readonly table = el('div', { class: 'workers', role: 'table', 'aria-label': 'Workers', tabindex: 0 });
  private readonly rowGroup = el('div', { role: 'rowgroup' });
  private lastCut = new Map<string, number>();
  private cutVersion = -1;

  constructor() {
    super('workers', 'Workers', 'Coverage by gateway; workers on which replicas differ come first');
    this.legend.append(key('bar', 'blocks by gateway'), key('bar-differs', 'differs'), key('hatched', 'unknown'));
    const head = el('div', { class: 'worker head', role: 'row' }, el('span', { role: 'columnheader', class: 'name' }, 'Worker'), el('span', { role: 'columnheader', class: 'bars' }, 'Coverage by gateway'),
      ...CELLS.map((name) => el('span', { role: 'columnheader', class: `c-${name}`, title: HEADS[name][1] }, HEADS[name][0])));
    this.table.append(el('div', { role: 'rowgroup' }, head), this.rowGroup);
    this.body.append(this.table, this.hidden);
  }

  protected paint(scene: Scene): string | null {
    const { snapshot, entry, order } = scene;
    if (entry.thin) return 'This snapshot is too old: its tables are not stored any more.';
    if (snapshot.workers.length === 0) return 'There are no workers.';
    if (this.body.clientWidth === 0) return null;
    this.recentCuts(scene);
    const sorted = [...snapshot.workers].sort((a, b) => Number(b.differs) - Number(a.differs));
    const rows = sorted.map((worker) => this.row(worker.id));
    for (const [id, row] of this.rows) {
      if (snapshot.workers.some((worker) => worker.id === id)) continue;
      row.root.remove();
      this.rows.delete(id);
    }
    rows.forEach((row, at) => { if (this.rowGroup.children[at] !== row.root) this.rowGroup.insertBefore(row.root, this.rowGroup.children[at] ?? null); });
    sorted.forEach((worker, at) => { const row = rows[at]; if (row) this.fill(row, worker, entry, order); });
    this.hidden.hidden = snapshot.workers_hidden === 0;
    setText(this.hidden, `${count(snapshot.workers_hidden)} other workers are not shown.`);
    return null;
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
    const name = el('span', { role: 'rowheader', class: 'name' });
    const bars = el('canvas', { role: 'img' });
    const cells = Object.fromEntries(CELLS.map((cell) => [cell, el('span', { role: 'cell', class: `c-${cell}`, 'data-label': HEADS[cell][0] })])) as Row['cells'];
    const root = el('div', { class: 'worker', role: 'row' }, name, el('span', { role: 'cell', class: 'bars' }, bars), ...CELLS.map((cell) => cells[cell]));
    const made = { root, name, bars, cells };
    this.rows.set(id, made);
    return made;
  }

  private fill(row: Row, worker: WorkerView, { snapshot, t_ms }: Entry, order: number[]): void {
    const known = worker.by.filter((coverage, at): coverage is CoverageView => coverage !== null && !snapshot.gateways[at]?.left);
    const common = mostCommon(known.map(([, , digest]) => digest));
    attr(row.root, 'data-differs', worker.differs ? 'true' : null);
    setText(row.name, worker.up === false ? `${worker.id} (down)` : worker.id);
    attr(row.name, 'title', worker.url ?? 'not configured on this gateway');
    attr(row.root, 'data-down', worker.up === false ? 'true' : null);
    const blocks = Math.max(0, ...known.map(([, of]) => of));
    const watermarks = known.flatMap(([, , , watermark]) => watermark ?? []);
    const newest = known.flatMap(([, , , , at]) => at ?? []);
    const incarnations = [...new Set(known.map(([incarnation]) => incarnation))].sort((a, b) => b - a);
    const { cells } = row;
    const cutAt = this.lastCut.get(worker.id);
    setText(cells.blocks, known.length === 0 ? '–' : count(blocks));
    setText(cells.state, agreement(known, common, worker.differs));
    setText(cells.lag, newest.length < 2 ? '–' : spread(newest));
    const feed = feedWords(worker.feed);
    setText(cells.feed, feed.state);
    attr(cells.feed, 'data-feed', feed.mark);
    attr(cells.feed, 'title', feed.about);
    setText(cells.owner, feed.owner);
    setText(cells.standby, feed.standby);
    setText(cells.feedlag, feed.lag);
    setText(cells.incarnation, incarnations.length === 0 ? '–' : incarnations.join(' / '));
    setText(cells.watermark, watermarks.length === 0 ? 'not cut' : duration(Math.max(0, snapshot.t_ms - Math.max(...watermarks))));
    setText(cells.cut, cutAt === undefined || watermarks.length === 0 ? '–' : `${duration(Math.max(0, t_ms - cutAt))} ago`);
    setText(cells.capacity, worker.capacity_tokens === null ? 'unknown' : `${count(worker.capacity_tokens)} ${worker.capacity_source ?? ''}`.trim());
    setText(cells.requests, count(worker.requests));
    setText(cells.queued, count(worker.queued_tokens));
    this.bars(row.bars, worker, snapshot, order, blocks, common);
  }

  private bars(canvas: HTMLCanvasElement, worker: WorkerView, snapshot: MeshSnapshot, order: number[], most: number, common: string | null): void {
    const shown = order.filter((at) => !snapshot.gateways[at]?.left);
    const room = Math.max(60, Math.min(220, canvas.parentElement?.clientWidth ?? 120));
    const wide = Math.max(1.5, Math.min(18, room / Math.max(1, shown.length)));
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
