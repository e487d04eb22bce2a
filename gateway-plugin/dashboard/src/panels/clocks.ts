// The clock skew panel. Each row shows a gateway's own estimate of its offset from the median clock as a dot, and its
// peers' measurements as bars. As in NTP, a measurement is accurate to half a round trip.
import { ellipsize, font, surface } from '../canvas';
import { TextTable, el, setText } from '../dom';
import { duration, signed } from '../format';
import { isStale } from '../order';
import { Panel, type Scene } from '../panel';
import type { MeshSnapshot } from '../snapshot';
import { LINK, type GatewayView } from '../snapshot';
import { TOO_OLD } from '../tables';
import { theme } from '../theme';

/** A gateway whose clock is further ahead than this stops publishing updates. */
export const AHEAD_MS = 250;

/** The maximum number of rows. */
const SHOWN_MAX = 12;
const ROW_PX = 24;
/** The maximum number of bars that fit in a row. */
const BARS_MAX = 8;

/** One peer's measurement of a gateway's clock. */
export interface Estimate {
  from: string;
  /** Offset from the median in milliseconds. */
  ms: number;
  /** The error margin: half the round-trip time. */
  half_ms: number;
}

/** Maps offsets within ±`limit_ms` to x coordinates between `left` and `right`. */
interface Axis {
  left: number;
  right: number;
  limit_ms: number;
  x(ms: number): number;
}

interface Row {
  gateway: GatewayView;
  measurements: Estimate[];
}

export class Clocks extends Panel {
  private readonly canvas = el('canvas', { role: 'img', 'aria-label': 'Clock offsets' });
  private readonly table = new TextTable('Clocks as a table', () => this.tableContent());
  private readonly omittedNote = el('p', { class: 'quiet', hidden: true });
  private scene: Scene | null = null;

  constructor() {
    super(
      'clocks',
      'Clocks',
      'Offset from the median of all gateways. Bars: measurements by peers, ± half a round trip.',
    );
    this.legend.append(el('span', {}, '● self-reported   ┃ measured by peers, ± half a round trip'));
    this.body.append(this.canvas, this.omittedNote, this.table.root);
  }

  /** Draws one row for each of the most skewed gateways. The table lists them all. */
  protected paint(scene: Scene): string | null {
    this.scene = scene;
    const width = this.body.clientWidth;
    if (width === 0) return null;
    if (!scene.entry.tables) return TOO_OLD;

    const { snapshot, order } = scene;
    const members = order.filter((index) => !snapshot.gateways[index]?.left);
    const rows = buildRows(snapshot, mostSkewed(snapshot, members));
    this.omittedNote.hidden = rows.length === members.length;
    setText(this.omittedNote, `${members.length - rows.length} gateways with smaller offsets are only in the table.`);
    if (rows.every(({ gateway, measurements }) => measurements.length === 0 && gateway.clock_ahead_ms === null)) {
      return 'There are no measurements yet.';
    }

    const bottom = rows.length * ROW_PX;
    const { context } = surface(this.canvas, width, bottom + 26);
    const axis = fitAxis(rows, width);
    drawGrid(context, axis, bottom);
    rows.forEach((row, position) => {
      const y = position * ROW_PX + ROW_PX / 2;
      drawMeasurements(context, row.measurements, axis, y);
      drawGateway(context, row, axis, y);
    });

    this.canvas.setAttribute('aria-label', `Clock offsets. ${rows.map(describeRow).join('; ')}`);
    this.table.draw();
    return null;
  }

  /** Returns the accessible text version of the chart. */
  private tableContent(): { head: string[]; rows: string[][] } {
    if (!this.scene) return { head: [], rows: [] };

    const rows = buildRows(this.scene.snapshot, this.scene.order).map(({ gateway, measurements }) => {
      const offset = gateway.clock_ahead_ms === null ? '–' : signed(gateway.clock_ahead_ms);
      const measured = measurements.map(({ from, ms, half_ms }) => `${from}: ${signed(ms)} ± ${duration(half_ms)}`);
      return [gateway.name, gateway.clock ?? 'unknown', offset, measured.join(', ') || '–'];
    });
    return { head: ['gateway', 'clock', 'offset from the median', 'measured by peers'], rows };
  }
}

function buildRows(snapshot: MeshSnapshot, indices: number[]): Row[] {
  return indices.flatMap((index) => {
    const gateway = snapshot.gateways[index];
    return gateway ? [{ gateway, measurements: estimates(snapshot, index) }] : [];
  });
}

function describeRow({ gateway: { name, clock, clock_ahead_ms } }: Row): string {
  return `${name} ${clock ?? 'unknown'} ${clock_ahead_ms === null ? '' : signed(clock_ahead_ms)}`;
}

/** Returns a symmetric axis that covers every dot and bar, and leaves space for labels on both sides. */
function fitAxis(rows: Row[], width: number): Axis {
  const extents = rows.flatMap(({ gateway, measurements }) => [
    Math.abs(gateway.clock_ahead_ms ?? 0),
    ...measurements.map(({ ms, half_ms }) => Math.abs(ms) + half_ms),
  ]);
  const limit_ms = axisLimit(Math.max(0.5, ...extents));

  const isNarrow = width < 420;
  const left = isNarrow ? 66 : 96;
  const right = width - (isNarrow ? 120 : 152);
  return { left, right, limit_ms, x: (ms) => left + ((ms / limit_ms + 1) / 2) * (right - left) };
}

/** Draws five labelled grid lines, and a dashed line at `AHEAD_MS` if that is in range. */
function drawGrid(context: CanvasRenderingContext2D, axis: Axis, bottom: number): void {
  const colours = theme();
  const fitsAllLabels = axis.right - axis.left > 240;
  context.font = font(11);
  context.textAlign = 'center';

  for (const fraction of [-1, -0.5, 0, 0.5, 1]) {
    const ms = fraction * axis.limit_ms;
    const x = Math.round(axis.x(ms));
    context.fillStyle = fraction === 0 ? colours.muted : colours.line;
    context.fillRect(x, 0, 1, bottom);

    context.fillStyle = colours.muted;
    const label = fraction === 0 ? '0' : signed(ms);
    if (fitsAllLabels || Number.isInteger(fraction)) context.fillText(label, x + 0.5, bottom + 12);
  }

  if (AHEAD_MS > axis.limit_ms) return;
  context.strokeStyle = colours.bad;
  context.setLineDash([3, 3]);
  context.beginPath();
  context.moveTo(axis.x(AHEAD_MS), 0);
  context.lineTo(axis.x(AHEAD_MS), bottom);
  context.stroke();
  context.setLineDash([]);
}

/** Draws the peers' measurements as a stack of error bars, centred on `y`. */
function drawMeasurements(context: CanvasRenderingContext2D, measurements: Estimate[], axis: Axis, y: number): void {
  const stack = bars(measurements);
  const barHeight = Math.min(4, (ROW_PX - 8) / Math.max(1, stack.length));
  const top = y - (barHeight * stack.length) / 2;

  context.fillStyle = theme().muted;
  context.globalAlpha = 0.55;
  stack.forEach(({ ms, half_ms }, position) => {
    const left = axis.x(ms - half_ms);
    const right = axis.x(ms + half_ms);
    context.fillRect(left, top + position * barHeight, Math.max(1.5, right - left), Math.max(1, barHeight - 1));
  });
  context.globalAlpha = 1;
}

/** Draws a gateway's self-reported offset as a dot, with its name on the left and the value on the right. */
function drawGateway(context: CanvasRenderingContext2D, { gateway, measurements }: Row, axis: Axis, y: number): void {
  const { clock, clock_ahead_ms: offset_ms } = gateway;
  const colours = theme();
  const isOld = isStale(gateway);
  let stateColour = colours.accent;
  if (clock === 'ahead') stateColour = colours.bad;
  if (clock === 'behind') stateColour = colours.warn;

  if (offset_ms !== null) {
    // A halo in the background colour separates the dot from the bars behind it.
    context.globalAlpha = isOld ? 0.4 : 1;
    context.fillStyle = colours.panel;
    drawDot(context, axis.x(offset_ms), y, 5.5);
    context.fillStyle = stateColour;
    drawDot(context, axis.x(offset_ms), y, 4);
    context.globalAlpha = 1;
  }

  context.font = font(12, gateway.me ? 700 : 400);
  context.textAlign = 'right';
  context.fillStyle = isOld ? colours.muted : colours.ink;
  context.fillText(ellipsize(context, gateway.name, axis.left - 14), axis.left - 12, y);

  const value = offset_ms === null ? '–' : signed(offset_ms, medianError(measurements));
  const state = clock === 'good' ? '' : (clock ?? 'unknown');
  const label = `${value} ${state}${isOld ? ' (old)' : ''}`;
  context.font = font(12);
  context.textAlign = 'left';
  context.fillStyle = clock === null || clock === 'good' ? colours.muted : stateColour;
  context.fillText(ellipsize(context, label, context.canvas.clientWidth - axis.right - 10), axis.right + 10, y);
}

/** Returns the peers' measurements of the clock of the gateway at index `target`. */
export function estimates(snapshot: MeshSnapshot, target: number): Estimate[] {
  return snapshot.gateways.flatMap((peer, index) => {
    const link = peer.links[target];
    const offset_ms = link?.[LINK.offset_ms] ?? null;
    if (index === target || offset_ms === null || peer.clock_ahead_ms === null) return [];

    // The peer measures against its own clock, so add the peer's offset from the median.
    const rtt_ms = (link?.[LINK.rtt_us] ?? 0) / 1000;
    return [{ from: peer.name, ms: offset_ms + peer.clock_ahead_ms, half_ms: rtt_ms / 2 }];
  });
}

/** Returns one bar per measurement, or a single bar that spans them all if there are too many. */
export function bars(measurements: Estimate[]): Omit<Estimate, 'from'>[] {
  if (measurements.length <= BARS_MAX) return measurements;
  const low = Math.min(...measurements.map(({ ms, half_ms }) => ms - half_ms));
  const high = Math.max(...measurements.map(({ ms, half_ms }) => ms + half_ms));
  return [{ ms: (low + high) / 2, half_ms: (high - low) / 2 }];
}

function medianError(measurements: Estimate[]): number | null {
  const errors = measurements.map(({ half_ms }) => half_ms).sort((a, b) => a - b);
  return errors[Math.floor(errors.length / 2)] ?? null;
}

/** Keeps the `SHOWN_MAX` gateways with the worst clocks, in their original order. */
function mostSkewed({ gateways }: MeshSnapshot, indices: number[]): number[] {
  const ranked = indices.toSorted((a, b) => skewScore(gateways[b]) - skewScore(gateways[a]));
  const worst = new Set(ranked.slice(0, SHOWN_MAX));
  return indices.filter((index) => worst.has(index));
}

/** Scores a clock by the size of its offset. Clocks that are flagged as wrong outrank all others. */
function skewScore(gateway: GatewayView | undefined): number {
  const isFlagged = gateway?.clock !== 'good' && gateway?.clock !== null;
  return (isFlagged ? 1e12 : 0) + Math.abs(gateway?.clock_ahead_ms ?? 0);
}

/** Adds a 10 % margin, and rounds up to 1, 2 or 5 times a power of ten. */
function axisLimit(ms: number): number {
  const power = 10 ** Math.floor(Math.log10(ms));
  return ([1, 2, 5, 10].find((step) => step * power >= ms * 1.1) ?? 20) * power;
}

function drawDot(context: CanvasRenderingContext2D, x: number, y: number, radius: number): void {
  context.beginPath();
  context.arc(x, y, radius, 0, 2 * Math.PI);
  context.fill();
}
