// A heat map of propagation delay: how long updates took to reach the other gateways. Time runs along the x axis, and
// each row is one histogram bucket. Lines show the median and the 99th percentile.
import { addCounts, quantile, type Quantile } from '../buckets';
import { font, surface } from '../canvas';
import { el, fact, factList, setText } from '../dom';
import { count, duration } from '../format';
import { explain } from '../glossary';
import { legendKey } from '../legend';
import type { Scene } from '../panel';
import { sum, trailingEntries } from '../series';
import type { Entry } from '../store';
import { heatColour, theme } from '../theme';
import { AXIS_PX, drawTimeGrid, TimePanel, timeScale, type Seek, type TimeScale } from '../timepanel';

const HEIGHT = 176;
/** Snapshots are merged until a column is at least this wide. */
const COLUMN_PX = 6;
/** A quantile line is not drawn across a wider gap in the data. */
const LINE_GAP_PX = 40;
/** The figures in the heading cover this period before the cursor. */
const SUMMARY_MS = 10_000;

/** A histogram, and the horizontal pixel range that it covers. */
interface Column {
  x0: number;
  x1: number;
  counts: number[];
}

interface QuantileLine {
  q: number;
  /** An index into the theme's series colours. */
  colour: number;
  dash: number[];
}

const MEDIAN_LINE: QuantileLine = { q: 0.5, colour: 3, dash: [] };
const P99_LINE: QuantileLine = { q: 0.99, colour: 4, dash: [4, 3] };

export class Propagation extends TimePanel {
  private readonly canvas = el('canvas', { role: 'img', 'aria-label': 'Propagation over time' });
  private readonly facts = { p50: fact(''), p99: fact(''), ops: fact(explain('update', 'updates')) };

  constructor(seek: Seek) {
    super(
      'propagation',
      'Propagation',
      'How long updates take to reach the other gateways. The colour shows the number of updates. ' +
        'The median and p99 in the heading cover the 10 s before the cursor.',
      seek,
    );

    this.facts.p50.root.firstElementChild?.append(legendKey('series-4', 'median'));
    this.facts.p99.root.firstElementChild?.append(legendKey('series-5-dashed', 'p99'));
    this.legend.append(factList({ class: 'inline-facts' }, Object.values(this.facts)));
    this.plot.prepend(this.canvas);
  }

  /** Draws the heat map for the visible time range, and updates the figures in the heading. */
  protected paint(scene: Scene): string | null {
    const { store, window, snapshot, cursor } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;

    const entries = store.entriesToDraw(window.from_ms, window.to_ms);
    const bounds = snapshot.propagation_bounds_ms;
    if (!entries.some(({ derived }) => (derived.propagation ?? []).some((updates) => updates > 0)))
      return 'No updates from other gateways were applied in this period.';

    const scale = timeScale(scene, width);
    const { context } = surface(this.canvas, width, HEIGHT + AXIS_PX);
    const columns = this.buildColumns(entries, scale);
    const bucketCount = bounds.length + 1;
    const countMax = Math.max(1, ...columns.flatMap(({ counts }) => counts));

    drawTimeGrid(context, scene, scale, 0, HEIGHT, true);
    context.fillStyle = theme().inset;
    context.fillRect(scale.left, 0, scale.right - scale.left, HEIGHT);
    this.drawCells(context, columns, bucketCount, countMax);
    this.drawBucketLabels(context, bounds, scale);
    this.drawQuantile(context, columns, bounds, MEDIAN_LINE);
    this.drawQuantile(context, columns, bounds, P99_LINE);

    this.showSummary(trailingEntries(store, cursor.t_ms(), SUMMARY_MS), bounds);
    return null;
  }

  /** Turns each snapshot's histogram into a column, and merges adjacent columns that would be too narrow to see. */
  private buildColumns(entries: Entry[], scale: TimeScale): Column[] {
    const columns: Column[] = [];
    for (const [index, { derived, gap, t_ms }] of entries.entries()) {
      const previous = entries[index - 1];
      if (!derived.propagation || !previous) continue;

      // A histogram covers the time since the previous snapshot. After a gap, it is drawn one second wide.
      const x0 = scale.x(gap ? t_ms - 1000 : previous.t_ms);
      const x1 = scale.x(t_ms);
      if (x1 <= scale.left || x0 >= scale.right) continue;

      const last = columns.at(-1);
      if (last && last.x1 - last.x0 < COLUMN_PX && x0 - last.x1 < 1) {
        last.x1 = x1;
        last.counts = addCounts(last.counts, derived.propagation);
      } else {
        columns.push({ x0: Math.max(scale.left, x0), x1: Math.min(scale.right, x1), counts: [...derived.propagation] });
      }
    }
    return columns;
  }

  /**
   * Colours each non-empty bucket on a logarithmic scale, with a minimum intensity that keeps single updates visible.
   */
  private drawCells(context: CanvasRenderingContext2D, columns: Column[], bucketCount: number, countMax: number): void {
    const rowHeight = HEIGHT / bucketCount;
    for (const { x0, x1, counts } of columns) {
      counts.forEach((updates, bucket) => {
        if (updates === 0) return;
        context.fillStyle = heatColour(0.12 + 0.88 * (Math.log1p(updates) / Math.log1p(countMax)));
        context.fillRect(
          x0,
          HEIGHT - (bucket + 1) * rowHeight + 0.5,
          Math.max(1, x1 - x0 + 0.4),
          Math.max(1, rowHeight - 1),
        );
      });
    }
  }

  /** Labels the buckets' upper bounds, skipping labels that would overlap or be clipped. */
  private drawBucketLabels(context: CanvasRenderingContext2D, bounds: number[], scale: TimeScale): void {
    const rowHeight = HEIGHT / (bounds.length + 1);
    const stride = Math.max(1, Math.ceil(13 / rowHeight));
    context.font = font(11);
    context.textAlign = 'right';
    context.fillStyle = theme().muted;

    bounds.forEach((bound, bucket) => {
      if (bucket % stride === 0 && HEIGHT - (bucket + 1) * rowHeight > 6)
        context.fillText(duration(bound), scale.left - 6, HEIGHT - (bucket + 1) * rowHeight);
    });
  }

  /** Draws a line through one quantile of every column. */
  private drawQuantile(
    context: CanvasRenderingContext2D,
    columns: Column[],
    bounds: number[],
    line: QuantileLine,
  ): void {
    const rowHeight = HEIGHT / (bounds.length + 1);
    const path = new Path2D();
    let previousEnd = -Infinity;
    for (const { x0, x1, counts } of columns) {
      const value = quantile(bounds, counts, line.q);
      if (!value) continue;

      const x = (x0 + x1) / 2;
      const y = HEIGHT - value.position * rowHeight;
      if (x0 - previousEnd < LINE_GAP_PX) path.lineTo(x, y);
      else path.moveTo(x, y);
      previousEnd = x1;
    }

    // A halo in the background colour keeps the line visible over the heat map.
    context.lineJoin = 'round';
    context.strokeStyle = theme().panel;
    context.lineWidth = 3;
    context.stroke(path);

    context.setLineDash(line.dash);
    context.strokeStyle = theme().series[line.colour] ?? theme().ink;
    context.lineWidth = 1.6;
    context.stroke(path);
    context.setLineDash([]);
  }

  /** Shows the median, the 99th percentile and the number of updates in `entries`. */
  private showSummary(entries: Entry[], bounds: number[]): void {
    const counts = entries.reduce<number[]>((total, { derived }) => addCounts(total, derived.propagation), []);
    const p50 = formatQuantile(quantile(bounds, counts, 0.5));
    const p99 = formatQuantile(quantile(bounds, counts, 0.99));

    setText(this.facts.p50.value, p50);
    setText(this.facts.p99.value, p99);
    setText(this.facts.ops.value, `${count(sum(counts))} in 10 s`);
    this.canvas.setAttribute('aria-label', `Propagation over time. At the cursor: median ${p50}, p99 ${p99}`);
  }
}

function formatQuantile(value: Quantile | null): string {
  if (!value) return '–';
  if (value.isLowerBound) return `> ${duration(value.ms)}`;
  return duration(value.ms < 10 ? Math.round(value.ms * 10) / 10 : value.ms);
}
