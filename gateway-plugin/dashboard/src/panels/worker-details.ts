// The details of one worker: all its values, and its coverage in each replica.
import { hatch, surface } from '../canvas';
import { TextTable, attr, el, setText } from '../dom';
import { feedWords } from '../feeds';
import { count, duration } from '../format';
import { explain, explained } from '../glossary';
import type { Scene } from '../panel';
import { stateOf } from '../search';
import type { CoverageView, MeshSnapshot, WorkerView } from '../snapshot';
import { theme } from '../theme';
import { key } from './matrix';

const BARS_PX = 300;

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
  computed: () => 'Computed, last minute',
  output: () => 'Output, last minute',
  capacity: () => explain('capacity', 'Capacity'),
  queued: () => explain('queued', 'Queued'),
};

export class WorkerDetails {
  private readonly title = el('h3', { id: 'worker-title' });
  private readonly list = el('dl');
  private readonly values = new Map<string, HTMLElement>();
  private readonly table = new TextTable('Coverage in each replica', () => this.replicas());
  private readonly button = el('button', { type: 'button' }, 'Close');
  private readonly bars = el('canvas', { role: 'img' });
  private readonly coverage = el('div', { class: 'legend' },
    explain('coverage', 'Coverage'), this.bars, key('bar', 'blocks by gateway'), key('bar-differs', 'differs'), key('hatched', 'unknown'));
  private readonly content = el('div', {}, this.list, this.coverage, this.table.root);
  readonly root = el('section', { class: 'selection worker-details', tabindex: -1, 'aria-labelledby': 'worker-title', hidden: true },
    el('header', {}, this.title, this.button), this.content);
  private shown: [WorkerView, MeshSnapshot] | null = null;

  constructor(close: () => void) {
    for (const [name, label] of Object.entries(LABELS)) {
      const value = el('dd');
      this.values.set(name, value);
      this.list.append(el('div', { 'data-value': name }, el('dt', {}, label()), value));
    }
    this.button.addEventListener('click', close);
    this.root.addEventListener('keydown', (event) => { if (event.key === 'Escape') close(); });
  }

  /** Shows a worker. Values without a text are hidden. */
  show(worker: WorkerView, scene: Scene): void {
    const texts: Record<string, string | null> = values(worker, scene);
    this.shown = [worker, scene.snapshot];
    this.root.hidden = this.content.hidden = false;
    setText(this.title, worker.id);
    for (const [name, value] of this.values) {
      setText(value, texts[name] ?? '');
      if (value.parentElement) value.parentElement.hidden = texts[name] === null;
    }
    drawBars(this.bars, worker, scene);
    this.table.draw();
  }

  showMissing(id: string): void {
    this.content.hidden = true;
    setText(this.title, `${id} is not listed at this moment`);
  }

  private replicas(): { head: string[]; rows: string[][] } {
    if (!this.shown) return { head: [], rows: [] };
    const [worker, snapshot] = this.shown;
    const rows = snapshot.gateways.map(({ name }, at) => {
      const coverage = worker.by[at];
      return coverage ? [name, count(coverage[1]), coverage[2].slice(0, 8), duration(coverage[5])] : [name, 'unknown', '–', '–'];
    });
    return { head: ['gateway', 'blocks', 'checksum', 'age of report'], rows };
  }
}

/** Returns the values of a worker as text; `null` for those that do not apply to it. */
function values(worker: WorkerView, { snapshot, store, entry: { t_ms } }: Scene): Record<keyof typeof LABELS, string | null> {
  const { known, common, most } = replicas(worker, snapshot);
  const watermarks = known.flatMap(([, , , watermark]) => watermark ?? []);
  const newest = known.flatMap(([, , , , at]) => at ?? []);
  const incarnations = [...new Set(known.map(([incarnation]) => incarnation))].sort((a, b) => b - a);
  const cutAt = store.entries.findLast((entry) => entry.t_ms <= t_ms && entry.derived.cuts.workers.includes(worker.id))?.t_ms;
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
    capacity: worker.capacity_tokens === null ? 'unknown' : `${count(worker.capacity_tokens)} tokens${worker.capacity_source ? `, ${worker.capacity_source}` : ''}`,
    computed: worker.results && `${count(worker.results.computed_tokens_per_s)} tokens/s`,
    output: worker.results && `${count(worker.results.output_tokens_per_s)} tokens/s`,
    queued: `${count(worker.queued_tokens)} tokens`,
  };
}

function drawBars(canvas: HTMLCanvasElement, worker: WorkerView, { snapshot, order }: Scene): void {
  const shown = order.filter((at) => !snapshot.gateways[at]?.left);
  const { common, most } = replicas(worker, snapshot);
  const wide = Math.max(0.5, Math.min(18, BARS_PX / Math.max(1, shown.length)));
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
