// The replication lag matrix. Each cell shows how many of the column gateway's updates the row gateway is missing.
//
// Gateways whose replicas are in sync form a "state group". Groups are drawn together, so a partition shows up as
// blocks. A "line" is a row and its matching column. In a large mesh, one line can stand for several gateways.
import { ellipsize, font, groupFill, hatch, surface } from '../canvas';
import { TextTable, el, setText } from '../dom';
import { count, duration, pluralize, signed, syncState, tiny } from '../format';
import { explain } from '../glossary';
import { drawGroupLabel, legendKey } from '../legend';
import { LINES_MAX, groupLines, lineName, worstPair, type Line } from '../lines';
import { STALE_MS, isCurrent, isStale, isUnreachable, linkState, type LinkState } from '../order';
import { Panel, type Scene } from '../panel';
import type { LinkView, MeshSnapshot } from '../snapshot';
import { LINK, type GatewayView } from '../snapshot';
import { TOO_OLD, withTables } from '../tables';
import { groupLetter, lagColour, theme } from '../theme';

const LINK_DESCRIPTIONS: Record<LinkState, string> = {
  both: 'connected in both directions',
  out: 'one-way: only the row can send',
  in: 'one-way: only the column can send',
  none: 'not connected',
  unknown: 'connection unknown: a report is missing',
};

/** Cells smaller than this have no space for a number. */
const NUMBER_PX_MIN = 22;

type Cell = [row: number, column: number];

interface Square {
  x: number;
  y: number;
  size: number;
}

/** The matrix geometry in pixels. `left` and `top` are the margins that hold the labels. */
interface Layout {
  left: number;
  top: number;
  /** Whether the columns are wide enough for unrotated labels. */
  hasHorizontalLabels: boolean;
  cellSize: number;
  /** The position of each line, including the gaps between groups. */
  offsets: number[];
  /** The width and height of the grid. */
  side: number;
}

export class Matrix extends Panel {
  private readonly canvas = el('canvas', {
    tabindex: 0,
    role: 'img',
    'aria-label': 'Replication lag matrix',
    'aria-describedby': 'matrix-detail',
  });
  private readonly detail = el('p', { class: 'detail', id: 'matrix-detail', role: 'status' });
  private readonly table = new TextTable('Matrix as a table', () => this.tableContent());
  private readonly scaleBar = el('canvas', { class: 'scale', 'aria-hidden': 'true' });
  private readonly stage = el('div', { class: 'stage' }, this.canvas);
  private readonly expand = el('button', { type: 'button', 'aria-pressed': 'false' }, 'Show each gateway');
  private readonly groupingNote = el(
    'p',
    { class: 'quiet', hidden: true },
    this.expand,
    ' Otherwise, gateways with the same state and links share a row, and a cell shows their worst link.',
  );
  private isExpanded = false;
  private lines: Line[] = [];
  private scene: Scene | null = null;
  private layout: Layout = { left: 0, top: 0, hasHorizontalLabels: false, cellSize: 1, offsets: [], side: 0 };
  /** The cell that is described below the matrix. */
  private selected: Cell | null = null;
  private hasKeyboardFocus = false;

  constructor() {
    super(
      'matrix',
      'Replication lag',
      "The colour shows how many of the column gateway's updates the row gateway is missing.",
    );
    this.legend.append(
      explain('update', 'missing updates'),
      this.scaleBar,
      legendKey('hatched', 'no data'),
      legendKey('oneway', 'one way'),
      legendKey('unlinked', 'not connected'),
      legendKey('unreachable', 'unreachable'),
    );
    this.body.append(this.stage, this.detail, this.groupingNote, this.table.root);

    this.expand.addEventListener('click', () => {
      this.isExpanded = !this.isExpanded;
      this.expand.setAttribute('aria-pressed', String(this.isExpanded));
      if (this.scene) this.paint(this.scene);
    });

    // The selection follows the pointer or the arrow keys. With keyboard focus, it stays when the pointer leaves.
    this.canvas.addEventListener('pointermove', (event) => this.select(this.cellAt(event)));
    this.canvas.addEventListener('pointerleave', () => {
      if (!this.hasKeyboardFocus) this.select(null);
    });
    this.canvas.addEventListener('pointerdown', (event) => this.select(this.cellAt(event)));
    this.canvas.addEventListener('focus', () => {
      if (this.canvas.matches(':focus-visible')) {
        this.hasKeyboardFocus = true;
        this.select(this.selected ?? [0, 0]);
      }
    });
    this.canvas.addEventListener('blur', () => {
      this.hasKeyboardFocus = false;
      this.select(null);
    });
    this.canvas.addEventListener('keydown', (event) => this.onKey(event));
  }

  /** Moves the selection with the arrow keys, and keeps those keys from also moving the time cursor. */
  private onKey(event: KeyboardEvent): void {
    const steps: Record<string, Cell> = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] };
    const step = steps[event.key];
    if (!step) return;
    event.preventDefault();
    event.stopPropagation();

    const clamp = (line: number): number => Math.max(0, Math.min(this.lines.length - 1, line));
    const [row, column] = this.selected ?? [0, 0];
    this.hasKeyboardFocus = true;
    this.select([clamp(row + step[0]), clamp(column + step[1])]);
  }

  private cellAt(event: PointerEvent): Cell | null {
    const box = this.canvas.getBoundingClientRect();
    const { left, top, offsets, cellSize } = this.layout;
    const lineAt = (px: number): number => offsets.findIndex((start) => px >= start && px < start + cellSize);

    const row = lineAt(event.clientY - box.top - top);
    const column = lineAt(event.clientX - box.left - left);
    return row < 0 || column < 0 ? null : [row, column];
  }

  private select(cell: Cell | null): void {
    if (this.selected?.[0] === cell?.[0] && this.selected?.[1] === cell?.[1]) return;
    this.selected = cell;
    if (this.scene) this.paint(this.scene);
  }

  /** Lays out and draws the matrix, and describes the selected cell or else the state groups. */
  protected paint(atCursor: Scene): string | null {
    const scene = withTables(atCursor);
    if (!scene) return TOO_OLD;
    this.scene = atCursor;
    const { snapshot, order } = scene;
    if (snapshot.gateways.length === 0) return 'There are no gateways yet.';
    const width = this.body.clientWidth;
    if (width === 0) return null;

    this.lines = this.isExpanded ? order.map((index) => [index]) : groupLines(snapshot, order);
    if (this.selected?.some((line) => line >= this.lines.length)) this.selected = null;
    this.groupingNote.hidden = order.length <= LINES_MAX;
    this.layout = this.computeLayout(snapshot, width);

    const { left, top, side } = this.layout;
    const { context } = surface(this.canvas, Math.min(width, left + side + 2), top + side + 2);
    const lagMax = highestLag(snapshot);
    this.drawCells(context, snapshot, lagMax);
    this.drawLabels(context, snapshot);
    this.drawSelection(context);
    this.drawColourScale(lagMax);

    const groups = describeGroups(snapshot);
    setText(this.detail, scene.note + (this.selected ? this.describeCell(snapshot, this.selected) : groups));
    this.canvas.setAttribute('aria-label', `Replication lag matrix of ${snapshot.gateways.length} gateways. ${groups}`);
    this.table.draw();
    return null;
  }

  /** Chooses the largest cell size at which the labels, the cells and the gaps between groups fit in `width`. */
  private computeLayout(snapshot: MeshSnapshot, width: number): Layout {
    const lineCount = this.lines.length;
    const labelWidth = this.widestLabel(snapshot);
    const left = Math.min(labelWidth + 14, width * 0.3, 130);

    const groups = this.lines.map(([first = 0]) => snapshot.gateways[first]?.group);
    const startsGroup = groups.map((group, line) => line > 0 && group !== groups[line - 1]);
    const gapCount = startsGroup.filter(Boolean).length;
    const gap = groupGap(gapCount, lineCount);

    const fittingSize = Math.floor((width - left - gapCount * gap - 2) / lineCount);
    const cellSize = Math.max(2, Math.min(preferredCellSize(width, lineCount), fittingSize));

    const offsets: number[] = [];
    let side = 0;
    for (const hasGap of startsGroup) {
      if (hasGap) side += gap;
      offsets.push(side);
      side += cellSize;
    }

    const hasHorizontalLabels = cellSize >= Math.min(labelWidth, 88);
    const top = hasHorizontalLabels ? 24 : Math.min(labelWidth + 10, 90);
    return { left, top, hasHorizontalLabels, cellSize, offsets, side };
  }

  private widestLabel(snapshot: MeshSnapshot): number {
    const widthMin = 30;
    const context = this.canvas.getContext('2d');
    if (!context) return widthMin;

    context.font = font(12, 700);
    return Math.max(widthMin, ...this.lines.map((line) => context.measureText(lineName(snapshot, line)).width + 4));
  }

  /** Draws every cell. A cell that stands for several gateways shows the worst link among them. */
  private drawCells(context: CanvasRenderingContext2D, snapshot: MeshSnapshot, lagMax: number): void {
    const { left, top, cellSize, offsets } = this.layout;
    const inset = cellSize >= 12 ? 1 : 0.5;

    for (const [row, rowGateways] of this.lines.entries()) {
      for (const [column, columnGateways] of this.lines.entries()) {
        const [from, to] = worstPair(snapshot, rowGateways, columnGateways);
        const gateway = snapshot.gateways[from];
        if (!gateway) continue;

        const square = {
          x: left + (offsets[column] ?? 0) + inset,
          y: top + (offsets[row] ?? 0) + inset,
          size: cellSize - 2 * inset,
        };
        if (from === to) {
          drawGroupCell(context, square, gateway);
        } else {
          const link = gateway.links[to] ?? null;
          const ink = drawLagCell(context, square, gateway, link, lagMax);
          drawLinkProblem(context, square, linkState(snapshot, from, to), link, ink);
        }
      }
    }
  }

  /** Labels the rows and columns. If the cells are tiny, only every few lines and the selected ones get a label. */
  private drawLabels(context: CanvasRenderingContext2D, snapshot: MeshSnapshot): void {
    const { left, top, cellSize, offsets } = this.layout;
    const stride = Math.max(1, Math.ceil(11 / cellSize));
    const fontSize = Math.min(12, Math.max(9, cellSize * stride * 0.85));

    for (const [position, line] of this.lines.entries()) {
      const gateway = snapshot.gateways[line[0] ?? 0];
      const isAlwaysLabelled = position % stride === 0;
      if (!gateway || !(isAlwaysLabelled || this.selected?.includes(position))) continue;

      const name = lineName(snapshot, line);
      const centre = (offsets[position] ?? 0) + cellSize / 2;
      context.font = font(fontSize, gateway.me ? 700 : 400);
      context.fillStyle = gateway.left || isStale(gateway) ? theme().muted : theme().ink;

      if (isAlwaysLabelled || this.selected?.[0] === position) {
        context.textAlign = 'right';
        context.fillText(ellipsize(context, name, left - 10), left - 7, top + centre);
      }
      this.drawColumnLabel(context, name, left + centre);
    }
  }

  /** Draws a label above the column centred at `x`, rotated if the column is too narrow for it. */
  private drawColumnLabel(context: CanvasRenderingContext2D, name: string, x: number): void {
    const { top, cellSize, hasHorizontalLabels } = this.layout;

    context.save();
    if (hasHorizontalLabels) {
      context.textAlign = 'center';
      context.fillText(ellipsize(context, name, cellSize - 2), x, top - 11);
    } else {
      context.translate(x, top - 6);
      context.rotate(-Math.PI / 2);
      context.textAlign = 'left';
      context.fillText(ellipsize(context, name, top - 8), 0, 0);
    }
    context.restore();
  }

  /** Outlines the selected row and column faintly, and the selected cell boldly. */
  private drawSelection(context: CanvasRenderingContext2D): void {
    if (!this.selected) return;
    const { left, top, cellSize, offsets, side } = this.layout;
    const [row, column] = this.selected;
    const x = left + (offsets[column] ?? 0);
    const y = top + (offsets[row] ?? 0);

    context.strokeStyle = theme().ink;
    context.lineWidth = 1;
    context.globalAlpha = 0.35;
    context.strokeRect(left - 0.5, y + 0.5, side, cellSize - 1);
    context.strokeRect(x + 0.5, top - 0.5, cellSize - 1, side);

    context.globalAlpha = 1;
    context.lineWidth = 2;
    context.strokeRect(x + 1, y + 1, cellSize - 2, cellSize - 2);
  }

  /** Draws the legend's logarithmic colour gradient, labelled at both ends. */
  private drawColourScale(lagMax: number): void {
    const { context, width, height } = surface(this.scaleBar, 132, 14);
    const scaleMax = Math.max(10, lagMax);
    const maxLabel = tiny(scaleMax);
    context.font = font(11);

    const gradientLeft = 12;
    const gradientWidth = width - gradientLeft - context.measureText(maxLabel).width - 6;
    for (let x = 0; x < gradientWidth; x += 1) {
      const lag = Math.expm1((x / gradientWidth) * Math.log1p(scaleMax));
      context.fillStyle = lagColour(lag, scaleMax).fill;
      context.fillRect(gradientLeft + x, 1, 1, height - 2);
    }

    context.fillStyle = theme().muted;
    context.textAlign = 'left';
    context.fillText('0', 1, height / 2 + 0.5);
    context.fillText(maxLabel, gradientLeft + gradientWidth + 4, height / 2 + 0.5);
  }

  /** Describes the gateway or the link that a cell shows. */
  private describeCell(snapshot: MeshSnapshot, [row, column]: Cell): string {
    const rowGateways = this.lines[row] ?? [];
    const columnGateways = this.lines[column] ?? [];
    const isGrouped = rowGateways.length * columnGateways.length !== 1;
    const [from, to] = worstPair(snapshot, rowGateways, columnGateways);

    if (from !== to) return (isGrouped ? 'The worst link is ' : '') + describeLink(snapshot, from, to);
    if (isGrouped) {
      const names = rowGateways.map((index) => snapshot.gateways[index]?.name);
      return `${names.length} gateways in the same condition: ${names.join(', ')}`;
    }
    const gateway = snapshot.gateways[from];
    return gateway ? describeGateway(gateway) : '';
  }

  /** Returns the accessible text version of the matrix, without any grouping. */
  private tableContent(): { head: string[]; rows: string[][] } {
    const scene = this.scene && withTables(this.scene);
    if (!scene) return { head: [], rows: [] };

    const { snapshot, order } = scene;
    const nameOf = (index: number): string => snapshot.gateways[index]?.name ?? '';
    const rows = order.map((from) => [nameOf(from), ...order.map((to) => tableCell(snapshot, from, to))]);
    return { head: ['missing updates from', ...order.map(nameOf)], rows };
  }
}

/** Returns the gap between state groups in pixels, which shrinks as the matrix gets crowded. */
function groupGap(gapCount: number, lineCount: number): number {
  if (gapCount > 12) return 1;
  return lineCount > 8 ? 3 : 6;
}

function preferredCellSize(panelWidth: number, lineCount: number): number {
  if (panelWidth > 700) return 88;
  if (lineCount <= 4) return 72;
  return Math.max(20, Math.min(54, 400 / lineCount));
}

function highestLag({ gateways }: MeshSnapshot): number {
  return Math.max(0, ...gateways.flatMap(({ links }) => links.map((link) => link?.[LINK.lag_ops] ?? 0)));
}

/** Draws a diagonal cell, which shows the gateway's state group as a colour and, if it fits, a letter. */
function drawGroupCell(context: CanvasRenderingContext2D, { x, y, size }: Square, gateway: GatewayView): void {
  const group = gateway.left ? null : gateway.group;
  context.fillStyle = group === null ? hatch() : groupFill(group);
  context.beginPath();
  context.roundRect(x, y, size, size, Math.min(4, size / 5));
  context.fill();
  if (size < 11) return;

  const letter = group === null ? '?' : groupLetter(group);
  const fontSize = Math.min(15, size * 0.55) * (gateway.left ? 0.75 : 1);
  drawGroupLabel(context, gateway.left ? 'left' : letter, x + size / 2, y + size / 2, fontSize, group);
}

/** Draws a link's lag: hatched if unknown, and faded if outdated. Returns a colour that is legible on the cell. */
function drawLagCell(
  context: CanvasRenderingContext2D,
  { x, y, size }: Square,
  gateway: GatewayView,
  link: LinkView | null,
  lagMax: number,
): string {
  const lag = link?.[LINK.lag_ops] ?? null;
  if (lag === null) {
    context.fillStyle = theme().inset;
    context.fillRect(x, y, size, size);
    context.fillStyle = hatch();
    context.fillRect(x, y, size, size);
    return theme().muted;
  }

  const isOutdated = !isCurrent(gateway, link);
  const colour = lagColour(lag, lagMax);
  context.fillStyle = colour.fill;
  context.globalAlpha = isOutdated ? 0.45 : 1;
  context.fillRect(x, y, size, size);
  context.globalAlpha = 1;

  if (size >= NUMBER_PX_MIN) {
    context.font = font(Math.min(13, size * 0.4), lag > 0 ? 600 : 400);
    context.textAlign = 'center';
    context.fillStyle = isOutdated ? theme().muted : colour.text;
    context.fillText(tiny(lag), x + size / 2, y + size / 2 + 0.5);
  }
  return colour.text;
}

/** Marks a faulty link: a red frame and arrow if it is one-way, a ring if it is silent, or a cross if disconnected. */
function drawLinkProblem(
  context: CanvasRenderingContext2D,
  { x, y, size }: Square,
  state: LinkState,
  link: LinkView | null,
  ink: string,
): void {
  if (state === 'out' || state === 'in') {
    context.strokeStyle = theme().bad;
    context.lineWidth = size >= 20 ? 2.5 : 1.5;
    context.strokeRect(x + 1.25, y + 1.25, size - 2.5, size - 2.5);
    if (size >= 16) drawArrow(context, x + size - 6, y + 7, state === 'out' ? 1 : -1);
    return;
  }

  const isDisconnected = link?.[LINK.linked] === false;
  if (size < 8 || !(isDisconnected || isUnreachable(link))) return;

  // The symbol goes in the top right corner if the centre is reserved for the number.
  const drawSymbol = isDisconnected ? drawCross : drawRing;
  context.strokeStyle = ink;
  context.lineWidth = 1.4;
  if (size < NUMBER_PX_MIN) drawSymbol(context, x + size / 2, y + size / 2, size / 4);
  else if (isDisconnected) drawCross(context, x + size - 6.5, y + 6.5, 2.6);
  else drawRing(context, x + size - 7, y + 7, 3);
}

function drawRing(context: CanvasRenderingContext2D, x: number, y: number, radius: number): void {
  context.beginPath();
  context.arc(x, y, radius, 0, 2 * Math.PI);
  context.stroke();
}

function drawCross(context: CanvasRenderingContext2D, x: number, y: number, radius: number): void {
  context.beginPath();
  context.moveTo(x - radius, y - radius);
  context.lineTo(x + radius, y + radius);
  context.moveTo(x + radius, y - radius);
  context.lineTo(x - radius, y + radius);
  context.stroke();
}

/** Draws a red arrowhead that points right (1) or left (-1). */
function drawArrow(context: CanvasRenderingContext2D, x: number, y: number, direction: 1 | -1): void {
  context.fillStyle = theme().bad;
  context.beginPath();
  context.moveTo(x + direction * 3, y);
  context.lineTo(x - direction * 3, y - 4);
  context.lineTo(x - direction * 3, y + 4);
  context.fill();
}

/** Returns "group A" or "left", or `null` if the gateway's state is unknown. */
function groupName({ left, group }: GatewayView): string | null {
  if (left) return 'left';
  return group === null ? null : `group ${groupLetter(group)}`;
}

/** Describes a gateway's replica in one line. */
function describeGateway(gateway: GatewayView): string {
  const report = gateway.age_ms === null ? 'no report' : `report ${duration(gateway.age_ms)} old`;
  const parts = [
    groupName(gateway) ?? 'state unknown',
    syncState(gateway.phase ?? 'phase unknown'),
    gateway.digest ? `digest ${gateway.digest.slice(0, 8)}` : 'no digest',
    `replica ID ${gateway.replica_id.slice(0, 8)}`,
    gateway.me ? 'source of this snapshot' : report,
  ];
  return `${gateway.name}: ${parts.join(', ')}`;
}

/** Describes the link between the gateways at two indices in one line, as seen by `from`. */
function describeLink(snapshot: MeshSnapshot, from: number, to: number): string {
  const gateway = snapshot.gateways[from];
  const peer = snapshot.gateways[to];
  if (!gateway || !peer) return '';
  const link = gateway.links[to];
  if (!link) return `${gateway.name} → ${peer.name}: no data`;

  const [isLinked, last_seen_ms, , , rtt_us, offset_ms] = link;
  const state = linkState(snapshot, from, to);
  const parts = [
    describeLag(gateway, link),
    // If this end reports no connection, say so even without a report from the other end.
    LINK_DESCRIPTIONS[state === 'unknown' && !isLinked ? 'none' : state],
    last_seen_ms === null ? 'no exchange yet' : `last exchange ${duration(last_seen_ms)} ago`,
    `round trip ${rtt_us === null ? 'unknown' : duration(rtt_us / 1000)}`,
    `clock ${offset_ms === null ? 'unknown' : signed(offset_ms)}`,
  ];

  const staleNote = (gateway.age_ms ?? 0) > STALE_MS ? ` (reported ${duration(gateway.age_ms)} ago)` : '';
  return `${gateway.name} → ${peer.name}${staleNote}: ${parts.join(', ')}`;
}

function describeLag(gateway: GatewayView, link: LinkView): string {
  const updates = link[LINK.lag_ops];
  const lag_ms = link[LINK.lag_ms];
  if (updates === null) return 'lag unknown';

  let text = `missing ${updates === 0 ? 'no' : count(updates)} ${pluralize(updates, 'update')}`;
  if (updates > 0 && lag_ms !== null) text += ` for ${duration(lag_ms)}`;
  if (!isCurrent(gateway, link)) text += ' at the last exchange';
  return text;
}

/** Returns the short text for one cell of the accessible table, such as "was missing 12, not connected". */
function tableCell(snapshot: MeshSnapshot, from: number, to: number): string {
  const gateway = snapshot.gateways[from];
  if (!gateway) return '';
  if (from === to) return groupName(gateway) ?? 'unknown';

  const link = gateway.links[to];
  const lag = link?.[LINK.lag_ops] ?? null;
  const verb = isCurrent(gateway, link) ? 'missing' : 'was missing';
  const parts = [lag === null ? 'no data' : `${verb} ${count(lag)}`];

  const state = linkState(snapshot, from, to);
  if (state === 'out' || state === 'in') parts.push('one-way');
  else if (link?.[LINK.linked] === false) parts.push('not connected');
  else if (isUnreachable(link)) parts.push('unreachable');

  if (lag !== null && (gateway.age_ms ?? 0) > STALE_MS) parts.push(`${duration(gateway.age_ms)} old`);
  return parts.join(', ');
}

/** Lists the members of each state group, for example "2 state groups. A: gw-1, gw-2 · B: gw-3". */
function describeGroups(snapshot: MeshSnapshot): string {
  const groups = new Map<number, string[]>();
  const unknown: string[] = [];
  for (const { name, group, left } of snapshot.gateways) {
    if (left) continue;
    if (group === null) unknown.push(name);
    else groups.set(group, [...(groups.get(group) ?? []), name]);
  }

  const list = (names: string[]): string => (names.length > 4 ? `${names.length} gateways` : names.join(', '));
  const parts = [...groups].sort(([a], [b]) => a - b).map(([group, names]) => `${groupLetter(group)}: ${list(names)}`);
  if (unknown.length > 0) parts.push(`state unknown: ${list(unknown)}`);

  const heading = groups.size === 1 ? 'One state group' : `${groups.size} state groups`;
  return `${heading}. ${parts.join(' · ')}`;
}
