// The state timeline ("ribbon"), with one lane per gateway.
//
// A lane's colour is its gateway's "state group": gateways whose replicas are in sync share a colour and a letter. Dark
// bars show replication lag. For a simulation, the injected faults are drawn below the lanes.
import { ellipsize, font, groupFill, hatch, surface } from '../canvas';
import type { Lane } from '../derive';
import { TextTable, el } from '../dom';
import type { FaultPeriod } from '../faults';
import { faultPeriods } from '../faults';
import { count, moment, syncState } from '../format';
import { explain } from '../glossary';
import { drawGroupLabel, legendKey } from '../legend';
import { compareNames } from '../order';
import type { Scene } from '../panel';
import type { Entry } from '../store';
import { groupLetter, theme } from '../theme';
import { AXIS_PX, TimePanel, drawTimeGrid, timeScale, type Seek, type TimeScale } from '../timepanel';

/** A period during which a lane's appearance does not change. */
interface Run {
  from_ms: number;
  to_ms: number;
  /** The gateway's state, or `null` if there is no data. */
  lane: Lane | null;
}

/** A horizontal strip of the canvas. */
interface Band {
  top: number;
  height: number;
}

/** The height of a fault lane. */
const FAULT_PX = 18;
/** A run must be wider than this to get a group letter. */
const LETTER_PX = 22;
const LEGEND_GROUPS_MAX = 6;
const TABLE_ROWS_MAX = 400;

export class Ribbon extends TimePanel {
  private readonly canvas = el('canvas', { role: 'img', 'aria-label': 'State timeline' });
  private readonly groupLegend = el('span', { class: 'groups' });
  private readonly table = new TextTable('States as a table', () => this.tableContent());
  private scene: Scene | null = null;

  constructor(seek: Seek) {
    super(
      'ribbon',
      'State over time',
      'One lane per gateway. Gateways with the same colour and letter are in sync.',
      seek,
    );
    this.legend.append(
      this.groupLegend,
      legendKey('lag', 'missing updates'),
      legendKey('dirty', 'joining or syncing'),
      legendKey('hatched', 'unknown'),
    );
    this.plot.prepend(this.canvas);
    this.body.append(this.table.root);
  }

  /** Draws the gateway lanes and the fault lanes for the visible time range. */
  protected paint(scene: Scene): string | null {
    this.scene = scene;
    const { store, window, entry } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;

    const entries = store.entriesToDraw(window.from_ms, window.to_ms);
    const names = laneNames(entry, entries);
    const height = laneHeight(names.length);
    const faults = faultPeriods(entries);
    const faultLanes = faults.reduce((lanes, fault) => Math.max(lanes, fault.lane + 1), 0);
    const faultsTop = names.length * height + 6;
    const bottom = faultLanes > 0 ? faultsTop + faultLanes * FAULT_PX + 2 : names.length * height;

    const { context } = surface(this.canvas, width, bottom + AXIS_PX + 2);
    const scale = timeScale(scene, width);
    drawTimeGrid(context, scene, scale, 0, bottom, true);

    // Clip the lanes, so that they do not spill into the label margin.
    context.save();
    context.beginPath();
    context.rect(scale.left, 0, scale.right - scale.left, bottom);
    context.clip();
    const lagMax = Math.max(10, highest(entries, 'lag'));
    names.forEach((name, index) => drawLane(context, entries, name, { top: index * height, height }, scale, lagMax));
    drawFaults(context, faults, faultsTop, scale);
    context.restore();

    drawNames(context, scene, names, height, scale);
    if (faultLanes > 0) {
      context.font = font(11);
      drawText(context, 'faults', scale.left - 7, faultsTop + FAULT_PX / 2 - 1, 'right', theme().bad);
    }

    this.updateLegend(entries);
    const states = [...entry.derived.lanes.values()].map((lane) => `${lane.name} ${describeState(lane)}`);
    this.canvas.setAttribute('aria-label', `State timeline. ${states.join(', ')}`);
    this.table.draw();
    return null;
  }

  /**
   * Shows a swatch for each state group in view. The swatches are rebuilt only if their number or the theme changed.
   */
  private updateLegend(entries: Entry[]): void {
    const groupCount = Math.min(highest(entries, 'group') + 1, LEGEND_GROUPS_MAX);
    const key = `${groupCount} ${theme().dark}`;
    if (this.groupLegend.dataset['key'] === key) return;

    this.groupLegend.dataset['key'] = key;
    this.groupLegend.replaceChildren(...Array.from({ length: groupCount }, (_, group) => groupSwatch(group)));
  }

  /** Returns the accessible text version of the timeline: one row per run, newest first. */
  private tableContent(): { head: string[]; rows: string[][] } {
    if (!this.scene) return { head: [], rows: [] };
    const { store, window, simulated, entry } = this.scene;

    const entries = store.entriesBetween(window.from_ms, window.to_ms);
    const runs = laneNames(entry, entries).flatMap((name) => laneRuns(entries, name).map((run) => ({ name, ...run })));
    runs.sort((a, b) => b.from_ms - a.from_ms);

    const rows = runs
      .slice(0, TABLE_ROWS_MAX)
      .map(({ name, from_ms, to_ms, lane }) => [
        name,
        moment(from_ms, simulated),
        moment(to_ms, simulated),
        describeState(lane),
        syncState(lane?.phase ?? '–'),
        count(lane?.lag ?? null),
      ]);
    return { head: ['gateway', 'from', 'to', 'state', 'phase', 'missing updates at the start'], rows };
  }
}

/** Returns the lane height in pixels. Lanes get thinner as the mesh grows. */
function laneHeight(laneCount: number): number {
  if (laneCount <= 5) return 38;
  if (laneCount <= 10) return 30;
  if (laneCount <= 16) return 22;
  return laneCount <= 32 ? 12 : 9;
}

/** Returns a field's highest value in any lane of any entry, or -1 if it is never known. */
function highest(entries: Entry[], field: 'lag' | 'group'): number {
  let max = -1;
  for (const { derived } of entries) {
    for (const lane of derived.lanes.values()) max = Math.max(max, lane[field] ?? -1);
  }
  return max;
}

function describeState(lane: Lane | null): string {
  if (!lane) return 'no data';
  if (lane.left) return 'left';
  return lane.group === null ? 'unknown' : `group ${groupLetter(lane.group)}`;
}

function groupSwatch(group: number): HTMLElement {
  const canvas = el('canvas', { 'aria-hidden': 'true' });
  const { context, width, height } = surface(canvas, 26, 14);
  context.fillStyle = groupFill(group);
  context.fillRect(0, 0, width, height);
  drawGroupLabel(context, groupLetter(group), width / 2, height / 2, 10, group);
  return el('span', { class: 'key' }, canvas, group === 0 ? explain('state group', 'largest group') : '');
}

/** Draws one gateway's lane in three layers: the group colours, the lag bars, and the group letters on top. */
function drawLane(
  context: CanvasRenderingContext2D,
  entries: Entry[],
  name: string,
  band: Band,
  scale: TimeScale,
  lagMax: number,
): void {
  const isTall = band.height >= 12;
  const spacing = isTall ? 2 : 1;
  const inner = { top: band.top + spacing / 2, height: band.height - spacing };
  const centre = band.top + band.height / 2;
  const letters: { x: number; group: number | null }[] = [];
  let lettered: { group: number | null; to_ms: number } | null = null;

  for (const { from_ms, to_ms, lane } of laneRuns(entries, name)) {
    const x0 = Math.max(scale.left, scale.x(from_ms));
    const x1 = Math.min(scale.right, scale.x(to_ms));
    const width = x1 - x0;
    if (width <= 0) continue;

    // An absent gateway is just a thin line.
    if (!lane || lane.left) {
      context.fillStyle = theme().line;
      context.fillRect(x0, centre - 0.5, width, 1);
      if (lane?.left && width > 40 && band.height >= 14) drawText(context, 'left', x0 + 8, centre, 'left');
      continue;
    }
    drawRun(context, lane, x0, x1, inner);

    // Do not repeat the letter while the gateway stays in the same group.
    const continuesGroup = lettered !== null && lettered.group === lane.group && lettered.to_ms >= from_ms;
    if (width > LETTER_PX && isTall && !continuesGroup) letters.push({ x: x0 + LETTER_PX / 2, group: lane.group });
    if (width > LETTER_PX || continuesGroup) lettered = { group: lane.group, to_ms };
  }

  drawLagBars(context, entries, name, inner, scale, lagMax);
  for (const { x, group } of letters) {
    drawGroupLabel(context, group === null ? '?' : groupLetter(group), x, centre, Math.min(12, band.height - 6), group);
  }
}

/** Fills a run with its group's pattern, and underlines it with dashes if the replica is joining or syncing. */
function drawRun(context: CanvasRenderingContext2D, lane: Lane, x0: number, x1: number, { top, height }: Band): void {
  context.fillStyle = theme().inset;
  context.fillRect(x0, top, x1 - x0, height);
  context.fillStyle = lane.group === null ? hatch() : groupFill(lane.group);
  context.fillRect(x0, top, x1 - x0, height);

  const isSyncing = (lane.phase !== null && lane.phase !== 'clean') || lane.repairing;
  if (isSyncing) drawSyncingDashes(context, x0, x1, top + height - 3);
}

/** Draws a gateway's lag as bars that rise from the bottom of its lane, on a logarithmic scale up to `lagMax`. */
function drawLagBars(
  context: CanvasRenderingContext2D,
  entries: Entry[],
  name: string,
  band: Band,
  scale: TimeScale,
  lagMax: number,
): void {
  if (band.height < 7) return;

  // Find the tallest bar in each pixel column. The extra column at the end stays 0, and terminates the last bar.
  const heights = new Uint8Array(Math.ceil(scale.right) + 1);
  entries.forEach((entry, index) => {
    const lane = entry.derived.lanes.get(name);
    if (!lane?.lag || lane.left) return;

    // Clamp the range, because the first snapshot can be long before the visible window.
    const end_ms = entries[index + 1]?.t_ms ?? entry.t_ms + 1000;
    const x0 = Math.floor(Math.max(scale.left, scale.x(entry.t_ms)));
    const x1 = Math.ceil(Math.min(scale.right, scale.x(end_ms)));
    const height = Math.max(2, Math.round((Math.log1p(lane.lag) / Math.log1p(lagMax)) * band.height * 0.8));
    for (let x = x0; x < x1; x += 1) heights[x] = Math.max(heights[x] ?? 0, height);
  });

  // Merge equal neighbours into one rectangle, because a large mesh has tens of thousands of columns.
  context.fillStyle = theme().dark ? 'rgb(0 0 0 / .5)' : 'rgb(10 20 35 / .42)';
  let start = 0;
  for (let x = 1; x < heights.length; x += 1) {
    const height = heights[start] ?? 0;
    if (heights[x] === height) continue;
    if (height > 0) context.fillRect(start, band.top + band.height - height, x - start, height);
    start = x;
  }
}

/** Draws each fault as a labelled, pale red bar with a solid edge at its start. */
function drawFaults(context: CanvasRenderingContext2D, faults: FaultPeriod[], top: number, scale: TimeScale): void {
  const colours = theme();
  const height = FAULT_PX - 3;
  context.font = font(11);

  for (const fault of faults) {
    // Even an instantaneous fault is a few pixels wide.
    const y = top + fault.lane * FAULT_PX;
    const x = Math.max(scale.left, scale.x(fault.from_ms));
    const width = Math.min(scale.right, Math.max(scale.x(fault.to_ms), x + 3)) - x;
    if (width <= 0) continue;

    context.fillStyle = colours.panel;
    context.fillRect(x, y, width, height);
    context.fillStyle = colours.bad;
    context.globalAlpha = 0.16;
    context.fillRect(x, y, width, height);
    context.globalAlpha = 1;
    context.fillRect(x, y, 2, height);

    drawText(context, ellipsize(context, fault.text, width - 10), x + 6, y + height / 2 + 0.5, 'left', colours.ink);
  }
}

/** Labels the lanes, skipping some if they are too thin. The reporting gateway is bold, and absent ones are muted. */
function drawNames(
  context: CanvasRenderingContext2D,
  { entry, snapshot }: Scene,
  names: string[],
  height: number,
  scale: TimeScale,
): void {
  const stride = Math.max(1, Math.ceil(11 / height));
  names.forEach((name, index) => {
    if (index % stride !== 0) return;

    const lane = entry.derived.lanes.get(name);
    const colour = lane && !lane.left ? theme().ink : theme().muted;
    context.font = font(height >= 14 ? 12 : 10, name === snapshot.source.viewer ? 700 : 400);
    const label = ellipsize(context, name, scale.left - 10);
    drawText(context, label, scale.left - 7, index * height + height / 2, 'right', colour);
  });
}

/** Returns the sorted names of all gateways at the cursor or in the visible entries, including those that left. */
function laneNames(atCursor: Entry, entries: Entry[]): string[] {
  const names = new Set<string>();
  for (const { derived } of [...entries, atCursor]) {
    for (const name of derived.lanes.keys()) names.add(name);
  }
  return [...names].sort(compareNames);
}

/** Merges consecutive entries in which a gateway looks the same into runs. A gap in the data always ends a run. */
export function laneRuns(entries: Entry[], name: string): Run[] {
  const runs: Run[] = [];
  entries.forEach(({ derived, gap, t_ms }, index) => {
    // The previous run ends at this snapshot, but is never stretched across a gap.
    const last = runs.at(-1);
    if (last) last.to_ms = gap ? Math.min(last.to_ms, t_ms) : t_ms;

    // Until the next snapshot corrects it, assume that this one lasts as long as the previous one, up to 2 s.
    const previous = entries[index - 1];
    const to_ms = t_ms + (previous ? Math.min(2000, t_ms - previous.t_ms) : 1000);

    const lane = derived.lanes.get(name) ?? null;
    if (last && !gap && looksSame(last.lane, lane)) last.to_ms = to_ms;
    else runs.push({ from_ms: t_ms, to_ms, lane });
  });
  return runs;
}

function looksSame(a: Lane | null, b: Lane | null): boolean {
  if (a === null || b === null) return a === b;
  return a.group === b.group && a.left === b.left && a.phase === b.phase && a.repairing === b.repairing;
}

function drawSyncingDashes(context: CanvasRenderingContext2D, x0: number, x1: number, y: number): void {
  context.fillStyle = theme().ink;
  for (let x = x0; x < x1; x += 6) context.fillRect(x, y, Math.min(4, x1 - x), 2);
}

function drawText(
  context: CanvasRenderingContext2D,
  text: string,
  x: number,
  y: number,
  align: CanvasTextAlign,
  colour = theme().muted,
): void {
  context.fillStyle = colour;
  context.textAlign = align;
  context.fillText(text, x, y);
}
