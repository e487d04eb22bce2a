// The eviction timeline. When a worker's cache is full, each gateway's replica drops that worker's least recently used
// blocks, which the protocol calls a "cut". Every gateway has a lane with a tick for each cut, and a red diamond for
// each "mismatch" (a disagreement between replicas that indicates a bug). A line below shows the evicted blocks' age.
import { ellipsize, font, surface } from '../canvas';
import { el, setText } from '../dom';
import { duration, pluralize } from '../format';
import { legendKey } from '../legend';
import { LinePlot } from '../lineplot';
import type { Scene } from '../panel';
import { sum, timePoints, valuesAt } from '../series';
import type { Entry } from '../store';
import { theme } from '../theme';
import { drawTimeGrid, TimePanel, timeScale, type Seek } from '../timepanel';

export class Cuts extends TimePanel {
  private readonly canvas = el('canvas', { role: 'img', 'aria-label': 'Eviction timeline' });
  private readonly agePlot = new LinePlot({
    lines: [{ label: 'eviction age', colour: 0 }],
    height: 76,
    hasTimeAxis: true,
    formatTick: duration,
  });
  private readonly total = el('span', { class: 'said' });
  private readonly alarm = el('p', { class: 'alarm', role: 'alert', hidden: true });

  constructor(seek: Seek) {
    super(
      'cuts',
      'Evictions',
      "When a worker's cache is full, every replica must drop the same least recently used blocks.",
      seek,
    );
    this.legend.append(
      legendKey('tick', 'eviction'),
      legendKey('series-1', 'age of evicted blocks'),
      legendKey('diamond', 'mismatch'),
      this.total,
    );
    this.plot.prepend(this.canvas, this.agePlot.root);
    this.body.prepend(this.alarm);
  }

  /** Draws the lanes and the age plot for the visible time range, and raises an alarm if it contains a mismatch. */
  protected paint(scene: Scene): string | null {
    const { store, window } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;

    const entries = store.entriesBetween(window.from_ms, window.to_ms);
    const mismatches = entries.flatMap(({ derived }) => derived.mismatches);
    const mismatchCount = `${mismatches.length} ${pluralize(mismatches.length, 'mismatch', 'mismatches')}`;
    const lastMismatch = mismatches.at(-1);
    this.alarm.hidden = !lastMismatch;
    if (lastMismatch) setText(this.alarm, `${mismatchCount} in this window. This is a bug: ${lastMismatch.text}`);

    const hasEvictions = entries.some(({ derived }) => derived.eviction_age_ms !== null);
    if (!hasEvictions && !lastMismatch) return 'No evictions: the caches are not full, or their sizes are unknown.';

    this.drawLanes(scene, width, entries);
    const points = timePoints(store, window.from_ms, window.to_ms);
    const times = points.map(({ t_ms }) => t_ms);
    this.agePlot.draw(scene, width, times, [valuesAt(points, ({ derived }) => derived.eviction_age_ms)]);

    const cuts = sum(entries.map(({ derived }) => derived.cuts.count));
    setText(this.total, cuts === 0 ? 'none in this window' : `${cuts} in this window`);
    this.canvas.setAttribute('aria-label', `Eviction timeline: ${cuts} evictions and ${mismatchCount} in this window`);
    return null;
  }

  /** Draws one lane per gateway, with its cuts and mismatches. */
  private drawLanes(scene: Scene, width: number, entries: Entry[]): void {
    const members = [...scene.entry.derived.lanes.values()].filter(({ left }) => !left);
    const names = members.map(({ name }) => name).sort((a, b) => a.localeCompare(b, 'en', { numeric: true }));
    const height = laneHeight(names.length);
    const centreOf = (lane: number): number => lane * height + height / 2 + 2;

    const bottom = names.length * height + 4;
    const scale = timeScale(scene, width);
    const { context } = surface(this.canvas, width, bottom);
    const colours = theme();
    drawTimeGrid(context, scene, scale, 0, bottom, false);

    // Each lane gets a baseline, and a name if it is tall enough for text.
    context.font = font(height >= 14 ? 11 : 10);
    context.textAlign = 'right';
    names.forEach((name, lane) => {
      context.fillStyle = colours.line;
      context.fillRect(scale.left, centreOf(lane) - 0.5, scale.right - scale.left, 1);
      context.fillStyle = colours.ink;
      if (height >= 10) context.fillText(ellipsize(context, name, scale.left - 10), scale.left - 7, centreOf(lane));
    });

    const tickInset = height > 4 ? 3.5 : 2;
    const tickHeight = Math.max(1.5, height - 3);
    for (const { t_ms, derived } of entries) {
      const x = scale.x(t_ms);
      if (x < scale.left || x > scale.right) continue;

      context.fillStyle = colours.ink;
      for (const name of derived.cuts.gateways) {
        const lane = names.indexOf(name);
        if (lane >= 0) context.fillRect(x - 0.75, lane * height + tickInset, 1.5, tickHeight);
      }

      // A mismatch is drawn even if its gateway has left, in which case it goes into the first lane.
      context.fillStyle = colours.bad;
      for (const { gateway } of derived.mismatches) {
        drawDiamond(context, x, centreOf(Math.max(0, names.indexOf(gateway))), Math.max(4, height / 2.2));
      }
    }
  }
}

/** Returns the lane height in pixels. Lanes get thinner as the mesh grows. */
function laneHeight(laneCount: number): number {
  if (laneCount <= 8) return 15;
  if (laneCount <= 16) return 10;
  return Math.max(2, Math.floor(128 / laneCount));
}

function drawDiamond(context: CanvasRenderingContext2D, x: number, y: number, size: number): void {
  context.beginPath();
  context.moveTo(x, y - size);
  context.lineTo(x + size, y);
  context.lineTo(x, y + size);
  context.lineTo(x - size, y);
  context.fill();
}
