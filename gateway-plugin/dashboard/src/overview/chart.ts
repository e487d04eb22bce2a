// A chart that shows its values at the cursor and marks events, and the overview's charts, which cover all models.
import { font } from '../canvas';
import { attr, el, fact, setRich, setText, type Fact } from '../dom';
import { count, duration, durationTick, percent, rate, wholePercent } from '../format';
import { TERMS } from '../glossary';
import { legendKey } from '../legend';
import { LinePlot, type LineSpec, type PlotSpec } from '../lineplot';
import type { Scene } from '../panel';
import { SYMBOLS, worstLevel } from '../panels/events';
import { ifKnown, requestRate } from '../results';
import { timePoints, valuesAt } from '../series';
import type { EventView, ResultsView } from '../snapshot';
import type { Entry } from '../store';
import { theme } from '../theme';
import { TimePanel, timeScale, type Seek } from '../timepanel';

const HEIGHT = 104;
/** Events closer together than this share one mark. */
const MARK_PX = 10;
export const DASH = [4, 3];

interface Line extends LineSpec {
  value(entry: Entry): number | null;
  /** Whether to hide the line while it is zero throughout the visible time range. */
  isOptional?: boolean;
}

export interface ChartSpec extends Pick<PlotSpec, 'formatTick' | 'max' | 'softMax'> {
  id: string;
  title: string;
  hint: string;
  /** What each point summarizes, usually a sliding window. */
  window: string;
  format(value: number | null, entry: Entry): string;
  lines: Line[];
  /** Whether the values account for gateways that do not report, so that those periods need no shading. */
  coversAllGateways?: boolean;
  /** Returns a remark about the values at the cursor, or an empty string. */
  note?(entry: Entry): string;
}

/** Returns the line for one request outcome. The rate is unknown in recordings that have no outcomes. */
function outcomeLine(outcome: string, style: LineSpec): Line {
  return {
    ...style,
    isOptional: true,
    value: ({ snapshot: { results } }) =>
      results.outcomes_per_s ? ifKnown(results, results.outcomes_per_s[outcome] ?? 0) : null,
  };
}

function describeOutcomes({ is_rate_unknown, failed_ratio, top_error }: ResultsView): string {
  if (is_rate_unknown) return 'not known yet, because this gateway has just started';

  const parts = [];
  if (failed_ratio !== null) parts.push(`${percent(failed_ratio)} count as failed`);
  if (top_error) parts.push(`most common error: ${top_error}`);
  return parts.join(' · ');
}

export const CHARTS: ChartSpec[] = [
  {
    id: 'rate',
    title: 'Requests by outcome',
    hint: TERMS.requests,
    window: '10 s window',
    format: rate,
    formatTick: rate,
    softMax: 1,
    lines: [
      { label: 'all', colour: 0, fill: true, value: ({ snapshot }) => requestRate(snapshot.results) },
      outcomeLine('completed', { label: 'completed', colour: 2 }),
      outcomeLine('server_error', { label: 'server error', colour: 4 }),
      outcomeLine('client_error', { label: 'client error', colour: 1, dash: DASH }),
      outcomeLine('empty', { label: 'empty', colour: 3 }),
      outcomeLine('overloaded', { label: 'overloaded', colour: 4, dash: DASH }),
      outcomeLine('timed_out', { label: 'timed out', colour: 3, dash: DASH }),
      outcomeLine('rate_limited', { label: 'rate limited', colour: 1 }),
      outcomeLine('cancelled', { label: 'cancelled', colour: 0, dash: DASH }),
    ],
    note: ({ snapshot }) => describeOutcomes(snapshot.results),
  },
  {
    id: 'output',
    title: 'Output tokens',
    hint: TERMS['output tokens'],
    window: '1 min window',
    format: rate,
    formatTick: rate,
    softMax: 10,
    lines: [
      {
        label: 'generated',
        colour: 0,
        fill: true,
        value: ({ snapshot: { results } }) => ifKnown(results, results.output_tokens_per_s),
      },
    ],
  },
  {
    id: 'ttft',
    title: 'Time to first token',
    hint: TERMS.ttft,
    window: '1 min window',
    format: duration,
    softMax: 10,
    formatTick: durationTick,
    lines: [
      { label: 'p50', colour: 0, fill: true, value: ({ snapshot }) => snapshot.results.ttft_p50_ms },
      { label: 'p99', colour: 3, dash: DASH, value: ({ snapshot }) => snapshot.results.ttft_p99_ms },
    ],
  },
  {
    id: 'tpot',
    title: 'Time per output token',
    hint: TERMS.tpot,
    window: '1 min window',
    format: duration,
    formatTick: duration,
    softMax: 10,
    lines: [{ label: 'mean', colour: 0, fill: true, value: ({ snapshot }) => snapshot.results.tpot_ms }],
  },
  {
    id: 'cached',
    title: 'Cache hit rate',
    hint: TERMS['cache hit rate'],
    window: '1 min window',
    format: percent,
    formatTick: wholePercent,
    max: 1,
    lines: [
      { label: 'of prompt tokens', colour: 0, fill: true, value: ({ snapshot }) => snapshot.results.cache_hit_ratio },
    ],
    note: ({ snapshot }) => (snapshot.results.cache_hits_from_engines ? 'from engine counters' : ''),
  },
  {
    id: 'queue',
    title: 'Queued requests',
    hint: TERMS.queue,
    window: 'now',
    format: count,
    formatTick: count,
    softMax: 4,
    lines: [
      { label: 'in gateways', colour: 0, fill: true, value: ({ derived }) => derived.queue?.gateways ?? null },
      { label: 'in engines', colour: 3, dash: DASH, value: ({ derived }) => derived.queue?.engines ?? null },
    ],
  },
];

interface Mark {
  x: number;
  events: EventView[];
}

/** A stretch of the time axis in which some gateways did not report. */
interface PartialPeriod {
  left: number;
  right: number;
  scope: string;
}

export class Chart extends TimePanel {
  private readonly lines: LinePlot;
  private readonly facts: [Line, Fact][];
  private readonly note = el('p', { class: 'note' });
  private marks: Mark[] = [];
  private partialPeriods: PartialPeriod[] = [];

  constructor(
    private readonly spec: ChartSpec,
    seek: Seek,
  ) {
    super(spec.id, spec.title, spec.hint, seek);
    this.lines = new LinePlot({
      ...spec,
      height: HEIGHT,
      overlay: (context) => {
        drawPartialPeriods(context, this.partialPeriods);
        drawMarks(context, this.marks);
      },
    });
    this.facts = spec.lines.map((line) => [
      line,
      fact(legendKey(`series-${line.colour + 1}${line.dash ? '-dashed' : ''}`, line.label)),
    ]);

    this.legend.append(spec.window);
    this.plot.prepend(this.lines.root);
    const readouts = el('dl', { class: 'facts' }, ...this.facts.map(([, { root }]) => root));
    this.body.prepend(el('div', { class: 'readouts' }, readouts, this.note));

    // Hovering over a mark shows its events as a native tooltip.
    this.plot.addEventListener('pointermove', ({ clientX }) => {
      const pointerX = clientX - this.plot.getBoundingClientRect().left;
      const hovered = this.marks.find(({ x }) => Math.abs(x - pointerX) <= MARK_PX / 2);
      attr(this.plot, 'title', hovered?.events.map(({ text }) => text).join('\n') ?? null);
    });
  }

  protected paint(scene: Scene): null {
    const { store, window, entry } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;

    const points = timePoints(store, window.from_ms, window.to_ms);
    this.marks = eventMarks(scene, width);
    this.partialPeriods = this.spec.coversAllGateways ? [] : partialPeriods(scene, width);

    const series = [];
    for (const [line, readout] of this.facts) {
      const values = valuesAt(points, line.value);
      const isHidden = line.isOptional === true && !values.some(Boolean);
      series.push(isHidden ? values.fill(null) : values);
      readout.root.hidden = isHidden;
      setText(readout.value, this.spec.format(line.value(entry), entry));
    }

    const times = points.map(({ t_ms }) => t_ms);
    this.lines.draw(scene, width, times, series);
    setRich(this.note, this.spec.note?.(entry) ?? '');
    return null;
  }
}

/** The legend below a group of charts, which explains their shading and their event marks. */
export class ChartLegend {
  private readonly scope = el('span', {
    class: 'scope',
    hidden: true,
    title: 'The other gateways are not reporting to this one. They may still be serving requests.',
  });
  readonly root = el(
    'p',
    { class: 'mark-legend' },
    this.scope,
    el('span', { title: 'Point at a mark on a chart to see its events.' }, 'Events:'),
    markKey('info', 'change'),
    markKey('warn', 'warning'),
    markKey('bad', 'problem'),
  );

  draw({ entry, store, window }: Scene): void {
    const scope = describeScope(entry);
    const hasShading = store.entriesBetween(window.from_ms, window.to_ms).some((one) => describeScope(one) !== '');
    this.scope.hidden = !hasShading;
    setText(this.scope, `Shaded periods count only ${scope || 'some gateways'}`);
  }
}

function markKey(level: keyof typeof SYMBOLS, label: string): HTMLElement {
  return el('span', { 'data-level': level }, el('span', { class: 'level' }, SYMBOLS[level]), ` ${label}`);
}

/** Says how many gateways a snapshot's totals cover, or returns an empty string if they cover all. */
function describeScope({ snapshot }: Entry): string {
  const { reporting_gateways: reporting, expected_gateways: expected } = snapshot.network;
  return reporting < expected ? `${reporting} of ${expected} gateways` : '';
}

function partialPeriods(scene: Scene, width: number): PartialPeriod[] {
  const { from_ms, to_ms, x } = timeScale(scene, width);
  const periods: PartialPeriod[] = [];
  for (const entry of scene.store.entriesBetween(from_ms, to_ms)) {
    const position = x(Math.max(from_ms, entry.t_ms));
    const scope = describeScope(entry);
    const last = periods.at(-1);
    if (last) last.right = position;
    if (last?.scope !== scope) periods.push({ left: position, right: position, scope });
  }
  return periods.filter(({ scope }) => scope !== '');
}

/** Shades the periods with missing reports, so that a dip is not mistaken for lost traffic, even afterwards. */
function drawPartialPeriods(context: CanvasRenderingContext2D, periods: PartialPeriod[]): void {
  context.fillStyle = theme().muted;
  context.globalAlpha = 0.12;
  for (const { left, right } of periods) context.fillRect(left, MARK_PX, right - left, HEIGHT - MARK_PX);
}

/** Returns a mark for each cluster of events in the visible time range. */
function eventMarks(scene: Scene, width: number): Mark[] {
  const { from_ms, to_ms, x } = timeScale(scene, width);
  const marks: Mark[] = [];
  for (const {
    t_ms,
    snapshot: { events },
  } of scene.store.entries) {
    if (events.length === 0 || t_ms < from_ms || t_ms > to_ms) continue;
    const last = marks.at(-1);
    if (last && x(t_ms) - last.x < MARK_PX) last.events.push(...events);
    else marks.push({ x: Math.round(x(t_ms)), events: [...events] });
  }
  return marks;
}

/** Draws each mark as a faint vertical line, topped by the symbol for its most severe event. */
function drawMarks(context: CanvasRenderingContext2D, marks: Mark[]): void {
  context.font = font(10);
  context.textAlign = 'center';
  context.textBaseline = 'top';

  for (const { x, events } of marks) {
    const level = worstLevel(events);
    context.fillStyle = theme()[level === 'info' ? 'faint' : level];
    context.globalAlpha = 1;
    context.fillText(SYMBOLS[level], x + 0.5, 1);
    context.globalAlpha = 0.25;
    context.fillRect(x, MARK_PX, 1, HEIGHT - MARK_PX);
  }
}
