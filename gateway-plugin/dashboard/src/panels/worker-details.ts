// The detail view for one worker, including its "coverage": the blocks that each gateway's replica believes it has
// cached. Replicas that agree have the same digest. Blocks last used before the "watermark" are evicted.
import { hatch, surface } from '../canvas';
import { TextTable, attr, el, setIdentifier, setRich } from '../dom';
import { describeFeed } from '../feeds';
import { count, duration, wholePercent } from '../format';
import { explain, withTooltip } from '../glossary';
import { legendKey } from '../legend';
import type { Scene } from '../panel';
import { stateOf } from '../search';
import type { CoverageView, ListedWorker, MeshSnapshot } from '../snapshot';
import { ifKnown } from '../results';
import { COVERAGE } from '../snapshot';
import { theme } from '../theme';

/** The maximum width of the coverage bar chart. */
const BARS_PX = 300;

/** Creates the label for each value, most of them with a tooltip. */
const LABELS = {
  address: () => 'Address',
  state: () =>
    withTooltip(
      'State',
      'Up: receiving requests. Starting, drained, disabled and asleep are normal states. Down: failing health checks. ' +
        'Stalled: has requests but makes no progress. Ejected: avoided for a while, because it fails far more requests than its pool.',
    ),
  uptime: () => 'Uptime',
  restarts: () => 'Restarts, last hour',
  p99: () => 'TTFT p99, last minute',
  external: () =>
    withTooltip(
      'External requests',
      'Requests from outside the mesh: from clients that bypass Covey, or from unreachable gateways.',
    ),
  budget: () =>
    withTooltip(
      'KV budget',
      'The cache size that admission control assumes. It falls below 100 % if conversations evict each other.',
    ),
  blocks: () => explain('block', 'Blocks'),
  replicas: () => explain('replica', 'Replicas'),
  lag: () => withTooltip('Lag', "How far apart the replicas' newest blocks for this worker are, as last reported."),
  feed: () => explain('feed', 'KV events'),
  about: () => 'Last event report',
  owner: () => explain('publisher', 'Publisher'),
  standby: () => explain('standby', 'Standby'),
  feedlag: () => withTooltip('Event delay', 'The time from the engine emitting a KV event to a gateway reading it.'),
  incarnation: () => explain('incarnation', 'Incarnation'),
  watermark: () => explain('watermark', 'Evicted after'),
  cut: () => explain('eviction', 'Last eviction'),
  computed: () => 'Prefill, last minute',
  output: () => 'Output, last minute',
  capacity: () => explain('capacity', 'Capacity'),
  queued: () => explain('queued', 'Queued'),
};

/** The values under each heading. */
const GROUPS: Record<string, (keyof typeof LABELS)[]> = {
  Worker: ['address', 'state', 'uptime', 'restarts', 'incarnation'],
  Load: ['p99', 'computed', 'output', 'queued', 'external'],
  Cache: ['capacity', 'budget', 'blocks', 'watermark', 'cut'],
  Replication: ['replicas', 'lag', 'feed', 'owner', 'standby', 'feedlag', 'about'],
};

export class WorkerDetails {
  private readonly title = el('h3', { id: 'worker-title' });
  private readonly groups = el('div', { class: 'groups' });
  private readonly values = new Map<string, HTMLElement>();
  private readonly table = new TextTable('Coverage in each replica', () => this.coverageTable());
  private readonly closeButton = el('button', { type: 'button' }, 'Close');
  private readonly bars = el('canvas', { role: 'img' });
  private readonly coverage = el(
    'div',
    { class: 'legend' },
    explain('coverage', 'Coverage'),
    this.bars,
    legendKey('bar', 'blocks by gateway'),
    legendKey('bar-differs', 'differs'),
    legendKey('hatched', 'unknown'),
  );
  private readonly content = el('div', {}, this.groups, this.coverage, this.table.root);
  readonly root = el(
    'section',
    { class: 'selection worker-details', tabindex: -1, 'aria-labelledby': 'worker-title', hidden: true },
    el('header', {}, this.title, this.closeButton),
    this.content,
  );
  private shown: [ListedWorker, MeshSnapshot] | null = null;

  constructor(close: () => void) {
    for (const [heading, names] of Object.entries(GROUPS)) {
      const list = el('dl');
      for (const name of names) {
        const value = el('dd');
        this.values.set(name, value);
        list.append(el('div', { 'data-value': name }, el('dt', {}, LABELS[name]()), value));
      }
      this.groups.append(el('section', {}, el('h4', {}, heading), list));
    }

    this.closeButton.addEventListener('click', close);
    this.root.addEventListener('keydown', (event) => {
      if (event.key === 'Escape') close();
    });
  }

  /** Displays a worker, hiding the values that do not apply to it. */
  show(worker: ListedWorker, scene: Scene): void {
    const texts: Record<string, string | null> = formatValues(worker, scene);
    this.shown = [worker, scene.snapshot];
    this.root.hidden = this.content.hidden = false;
    setIdentifier(this.title, worker.id);

    for (const [name, value] of this.values) {
      setRich(value, texts[name] ?? '');
      if (value.parentElement) value.parentElement.hidden = texts[name] === null;
    }
    drawCoverageBars(this.bars, worker, scene);
    this.table.draw();
  }

  showMissing(id: string): void {
    this.content.hidden = true;
    setRich(this.title, `${id} is not listed at this moment`);
  }

  /** Returns the accessible text version of the coverage bars. */
  private coverageTable(): { head: string[]; rows: string[][] } {
    if (!this.shown) return { head: [], rows: [] };
    const [worker, snapshot] = this.shown;

    const rows = snapshot.gateways.map(({ name }, index) => {
      const coverage = worker.coverage[index];
      if (!coverage) return [name, 'unknown', '–', '–'];
      const [, blocks, digest, , , age_ms] = coverage;
      return [name, count(blocks), digest.slice(0, 8), duration(age_ms)];
    });
    return { head: ['gateway', 'blocks', 'checksum', 'report age'], rows };
  }
}

/** Formats each of a worker's values. `null` means that the value does not apply. */
function formatValues(worker: ListedWorker, scene: Scene): Record<keyof typeof LABELS, string | null> {
  const summary = summarizeCoverage(worker, scene.snapshot);
  const { reports, blocksMax } = summary;
  const watermarks = reports.flatMap((coverage) => coverage[COVERAGE.watermark_ms] ?? []);
  const newestTimes = reports.flatMap((coverage) => coverage[COVERAGE.newest_ms] ?? []);
  const incarnations = [...new Set(reports.map((coverage) => coverage[COVERAGE.incarnation]))].sort((a, b) => b - a);

  const hasEvicted = watermarks.length > 0;
  const evictionAge_ms = Math.max(0, scene.snapshot.t_ms - Math.max(...watermarks));
  const feed = worker.feed ? describeFeed(worker.feed) : null;
  const budget = worker.kv_budget_percent;
  const capacitySource = worker.capacity_source ? `, ${worker.capacity_source}` : '';

  return {
    address: worker.url ?? 'not configured on this gateway',
    state: stateOf(worker),
    uptime: duration(worker.uptime_ms ?? null),
    restarts: count(worker.restarts ?? null),
    p99: worker.results && duration(worker.results.ttft_p99_ms),
    external: count(worker.external_requests ?? null),
    budget: typeof budget === 'number' ? `${wholePercent(budget / 100)} of the cache` : null,
    blocks: reports.length === 0 ? '–' : count(blocksMax),
    replicas: describeAgreement(summary, worker.differs),
    lag: newestTimes.length < 2 ? null : spread(newestTimes),
    feed: feed?.state ?? null,
    about: feed?.about ?? null,
    owner: feed?.owner ?? null,
    standby: feed?.standby ?? null,
    feedlag: feed?.lag ?? null,
    incarnation: incarnations.length === 0 ? null : incarnations.join(' / '),
    watermark: hasEvicted ? `${duration(evictionAge_ms)} without use` : null,
    cut: hasEvicted ? lastEviction(worker, scene) : null,
    capacity: worker.capacity_tokens === null ? 'unknown' : `${count(worker.capacity_tokens)} tokens${capacitySource}`,
    computed: worker.results && `${count(ifKnown(worker.results, worker.results.computed_tokens_per_s))} tokens/s`,
    output: worker.results && `${count(ifKnown(worker.results, worker.results.output_tokens_per_s))} tokens/s`,
    queued: `${count(worker.queued_tokens)} tokens`,
  };
}

/** Says how long before the cursor a replica last evicted any of the worker's blocks, if the history shows that. */
function lastEviction({ id }: ListedWorker, { store, entry }: Scene): string | null {
  const eviction = store.entries.findLast(({ t_ms, derived }) => t_ms <= entry.t_ms && derived.cutWorkers.includes(id));
  return eviction ? `${duration(entry.t_ms - eviction.t_ms)} ago` : null;
}

/** Draws one bar per gateway for the worker's block count. Replicas that disagree with the rest are striped red. */
function drawCoverageBars(canvas: HTMLCanvasElement, worker: ListedWorker, { snapshot, order }: Scene): void {
  const members = order.filter((index) => !snapshot.gateways[index]?.left);
  const { commonDigest, blocksMax } = summarizeCoverage(worker, snapshot);
  const pitch = Math.max(0.5, Math.min(18, BARS_PX / Math.max(1, members.length)));
  const barWidth = Math.max(1, pitch - (pitch > 4 ? 2 : 0.5));
  const { context, height } = surface(canvas, Math.ceil(pitch * members.length), 24);
  const colours = theme();
  const labels: string[] = [];

  for (const [position, index] of members.entries()) {
    const x = position * pitch;
    const coverage = worker.coverage[index];
    labels.push(`${snapshot.gateways[index]?.name}: ${coverage ? `${coverage[COVERAGE.blocks]} blocks` : 'unknown'}`);
    if (!coverage) {
      context.fillStyle = hatch();
      context.fillRect(x, 2, barWidth, height - 2);
      continue;
    }

    // A baseline marks the gateway's position even if its bar is empty.
    context.fillStyle = colours.line;
    context.fillRect(x, height - 1, barWidth, 1);

    const [, blocks, digest] = coverage;
    const barHeight = blocks > 0 ? Math.max(2, (blocks / blocksMax) * (height - 2)) : 0;
    const disagrees = worker.differs && digest !== commonDigest;
    context.fillStyle = disagrees ? colours.bad : colours.accent;
    context.fillRect(x, height - barHeight, barWidth, barHeight);
    if (disagrees) {
      context.fillStyle = colours.panel;
      for (let y = height - barHeight + 2; y < height; y += 4) context.fillRect(x, y, barWidth, 1.2);
    }
  }

  attr(canvas, 'aria-label', labels.join(', '));
  attr(canvas, 'title', labels.join(', '));
}

interface CoverageSummary {
  /** The known coverage from each gateway that is still in the mesh. */
  reports: CoverageView[];
  /** The digest that the most replicas have. */
  commonDigest: string | null;
  blocksMax: number;
}

function summarizeCoverage(worker: ListedWorker, { gateways }: MeshSnapshot): CoverageSummary {
  const reports = worker.coverage.filter((_, index) => !gateways[index]?.left).filter((coverage) => coverage !== null);
  return {
    reports,
    commonDigest: mostCommon(reports.map((coverage) => coverage[COVERAGE.digest])),
    blocksMax: Math.max(0, ...reports.map((coverage) => coverage[COVERAGE.blocks])),
  };
}

function mostCommon(digests: string[]): string | null {
  const counts = new Map<string, number>();
  for (const digest of digests) counts.set(digest, (counts.get(digest) ?? 0) + 1);
  return [...counts].sort(([, a], [, b]) => b - a)[0]?.[0] ?? null;
}

/** Says how many replicas agree. Unless the gateway set `differs`, any disagreement is due to updates in flight. */
function describeAgreement({ reports, commonDigest }: CoverageSummary, differs: boolean): string {
  const total = reports.length;
  if (total === 0) return 'no report';

  const agreeing = reports.filter((coverage) => coverage[COVERAGE.digest] === commonDigest).length;
  if (agreeing === total) return total === 1 ? '1 report' : `${total} in sync`;
  return differs ? `${agreeing} of ${total} in sync` : `${agreeing} of ${total}, updates in flight`;
}

function spread(newest: number[]): string {
  const ms = Math.max(...newest) - Math.min(...newest);
  return ms === 0 ? 'none' : duration(ms);
}
