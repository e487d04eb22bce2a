// The overview's charts, aggregated over all models. Each shows its values at the cursor, and marks events.
import { font } from '../canvas';
import { attr, el, fact, setFact, type Fact } from '../dom';
import { count, duration, percent, rate, wholePercent } from '../format';
import { TERMS } from '../glossary';
import { legendKey } from '../legend';
import { LinePlot, type LineSpec, type PlotSpec } from '../lineplot';
import type { Scene } from '../panel';
import { SYMBOLS, worstLevel } from '../panels/events';
import { timePoints, valuesAt } from '../series';
import type { EventView } from '../snapshot';
import type { Entry } from '../store';
import { theme } from '../theme';
import { TimePanel, timeScale, type Seek } from '../timepanel';

const HEIGHT = 124;
/** Events closer together than this share one mark. */
const MARK_PX = 10;
const DASH = [4, 3];

interface Line extends LineSpec {
  value(entry: Entry): number | null;
  /** Overrides the text shown for the value at the cursor. */
  text?(entry: Entry): string;
}

interface ChartSpec extends Pick<PlotSpec, 'formatTick' | 'max' | 'softMax'> {
  id: string;
  title: string;
  hint: string;
  window: string;
  format(value: number | null): string;
  lines: Line[];
}

export const CHARTS: ChartSpec[] = [
  {
    id: 'rate',
    title: 'Requests',
    hint: TERMS.requests,
    window: 'last 10 s',
    format: rate,
    formatTick: rate,
    softMax: 1,
    lines: [
      { label: 'all', colour: 0, fill: true, value: ({ snapshot }) => snapshot.results.requests_per_s },
      {
        label: 'failed',
        colour: 4,
        dash: DASH,
        value: ({ snapshot: { results } }) => results.failed_ratio && results.failed_ratio * results.requests_per_s,
        text: ({ snapshot }) => percent(snapshot.results.failed_ratio),
      },
    ],
  },
  {
    id: 'ttft',
    title: 'Time to first token',
    hint: TERMS.ttft,
    window: 'last minute',
    format: duration,
    softMax: 10,
    formatTick: (ms) => (ms < 1000 ? duration(ms) : `${count(ms / 1000)} s`),
    lines: [
      { label: 'p50', colour: 0, fill: true, value: ({ snapshot }) => snapshot.results.ttft_p50_ms },
      { label: 'p99', colour: 3, dash: DASH, value: ({ snapshot }) => snapshot.results.ttft_p99_ms },
    ],
  },
  {
    id: 'cached',
    title: 'Cache hit rate',
    hint: TERMS['cache hit rate'],
    window: 'last minute',
    format: percent,
    formatTick: wholePercent,
    max: 1,
    lines: [
      { label: 'of prompt tokens', colour: 0, fill: true, value: ({ snapshot }) => snapshot.results.cache_hit_ratio },
    ],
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

export class Chart extends TimePanel {
  private readonly lines: LinePlot;
  private readonly facts: [Line, Fact][];
  private marks: Mark[] = [];

  constructor(
    private readonly spec: ChartSpec,
    seek: Seek,
  ) {
    super(spec.id, spec.title, spec.hint, seek);
    this.lines = new LinePlot({
      ...spec,
      height: HEIGHT,
      hasTimeAxis: true,
      overlay: (context) => drawMarks(context, this.marks),
    });
    this.facts = spec.lines.map((line) => [
      line,
      fact(legendKey(`series-${line.colour + 1}${line.dash ? '-dashed' : ''}`, line.label)),
    ]);

    this.legend.append(spec.window);
    this.plot.prepend(this.lines.root);
    this.body.prepend(el('dl', { class: 'facts' }, ...this.facts.map(([, { root }]) => root)));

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
    this.lines.draw(
      scene,
      width,
      points.map(({ t_ms }) => t_ms),
      this.spec.lines.map(({ value }) => valuesAt(points, value)),
    );
    for (const [line, readout] of this.facts)
      setFact(readout, line.text?.(entry) ?? this.spec.format(line.value(entry)));
    return null;
  }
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
