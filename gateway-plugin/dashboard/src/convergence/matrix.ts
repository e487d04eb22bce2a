// Draws the mesh as an adjacency matrix. One bad link is a spot, one bad gateway a cross, and a partition two blocks.
//
// All cells of a grade share one path, because 4,000 elements would be too slow to replace with every snapshot.
import { svg } from '../dom';
import { percent } from '../format';
import { LINE_PX, type MatrixLayout } from './layout';
import {
  WORST_FIRST,
  isUnreachable,
  linkBetween,
  membersByZone,
  roundTrip,
  works,
  type Grade,
  type Link,
  type Member,
  type Topology,
} from './topology';

/** Up to this many of the worst links are circled in a dense matrix, because single cells are easy to miss. */
const CIRCLED_MAX = 4;
const CIRCLED_CELL_PX_MAX = 20;
const SWATCH_PX = 14;
const SYMBOL_PX_MAX = 24;

/** Symbols that keep the grades apart without colour: paths from the centre of a square with sides of `size`. */
const SYMBOLS: Record<Grade, (size: number) => string> = {
  down: (size) => `m${-size / 6} ${-size / 6}l${size / 3} ${size / 3}m0 ${-size / 3}l${-size / 3} ${size / 3}`,
  lossy: (size) => `m0 ${-size / 4}v${size / 4}m0 ${size / 4}v.01`,
  slow: (size) => `m${-size / 6} 0h${size / 3}`,
  unknown: () => 'h.01',
  healthy: () => '',
};

interface Box {
  x: number;
  y: number;
  width: number;
  height: number;
}

/** `onHover` receives the link under the pointer. */
export function drawMatrix(
  { members, links }: Topology,
  layout: MatrixLayout,
  onHover: (link: Link | null) => void,
): SVGElement {
  const root = svg('svg', { class: 'matrix', width: layout.width, height: layout.height });
  for (const grade of WORST_FIRST) {
    const cells = links.filter((link) => link.grade === grade).flatMap((link) => cellsOf(link, layout));
    const hasSymbol = !layout.hasNumbers || grade === 'down';
    if (cells.length > 0) root.append(drawCells(grade, cells, hasSymbol));
  }
  for (const [name, inZone] of membersByZone(members)) root.append(...drawZone(name, inZone, layout));

  const worst = links.filter(({ grade }) => grade === links[0]?.grade && grade !== 'healthy');
  const circled = worst.length <= CIRCLED_MAX && layout.cellHeight <= CIRCLED_CELL_PX_MAX ? worst : [];
  root.append(...circled.flatMap((link) => drawCircles(link, layout)), ...drawNames(members, circled, layout));
  if (layout.hasNumbers)
    root.append(...links.filter(({ grade }) => grade !== 'down').flatMap((link) => drawNumbers(link, layout)));

  root.addEventListener('pointermove', ({ clientX, clientY }) => {
    const { left, top } = root.getBoundingClientRect();
    const one = members.findLast(({ position }) => layout.top(position) <= clientY - top);
    const other = members.findLast(({ position }) => layout.left(position) <= clientX - left);
    onHover(one && other && one !== other ? linkBetween(one, other) : null);
  });
  return root;
}

/** Draws a single cell, for the legend. */
export function drawSwatch(grade: Grade): SVGElement {
  const cell = { x: 0, y: 0, width: SWATCH_PX, height: SWATCH_PX };
  return svg('svg', { class: 'swatch', 'aria-hidden': 'true' }, drawCells(grade, [cell], true));
}

/** Returns the box around `span` × `span` cells that start at a row and a column, without the gap after them. */
function boxOf(layout: MatrixLayout, row: number, column: number, span = 1): Box {
  const { gap } = layout;
  return {
    x: layout.left(column),
    y: layout.top(row),
    width: span * layout.cellWidth - gap,
    height: span * layout.cellHeight - gap,
  };
}

function cellsOf({ one, other }: Link, layout: MatrixLayout): Box[] {
  return [boxOf(layout, one.position, other.position), boxOf(layout, other.position, one.position)];
}

function centreOf({ x, y, width, height }: Box): string {
  return `${x + width / 2} ${y + height / 2}`;
}

/** Outlines the links within a zone, and names the zone above its rows. */
function drawZone(name: string, members: Member[], layout: MatrixLayout): SVGElement[] {
  const first = members[0]?.position ?? 0;
  const box = boxOf(layout, first, first, members.length);
  return [svg('rect', { class: 'zone', ...box }), svg('text', { class: 'zone-name', y: box.y - 10 }, name)];
}

function drawCells(grade: Grade, cells: Box[], hasSymbol: boolean): SVGElement {
  const outlines = cells.map(({ x, y, width, height }) => `M${x} ${y}h${width}v${height}H${x}z`);
  const group = svg('g', { 'data-grade': grade }, svg('path', { class: 'cells', d: outlines.join('') }));

  const size = Math.min(SYMBOL_PX_MAX, cells[0]?.height ?? 0);
  const symbol = SYMBOLS[grade](size);
  if (hasSymbol && symbol !== '') {
    const symbols = cells.map((cell) => `M${centreOf(cell)}${symbol}`);
    group.append(svg('path', { class: 'symbols', 'stroke-width': size / 12, d: symbols.join('') }));
  }
  return group;
}

function drawNumbers(link: Link, layout: MatrixLayout): SVGElement[] {
  const lines = [works(link) ? roundTrip(link.rtt_ms) : '?'];
  if (link.loss) lines.push(layout.cellWidth >= 72 ? `${percent(link.loss)} loss` : percent(link.loss));

  return cellsOf(link, layout).map((cell) =>
    svg(
      'g',
      { class: 'numbers', 'data-grade': link.grade, transform: `translate(${centreOf(cell)})` },
      ...lines.map((line, index) => svg('text', { y: LINE_PX * (index - (lines.length - 1) / 2) }, line)),
    ),
  );
}

function drawCircles(link: Link, layout: MatrixLayout): SVGElement[] {
  const r = 0.7 * layout.cellWidth + 3;
  return cellsOf(link, layout).map((cell) =>
    svg('circle', { class: 'circled', 'data-grade': link.grade, transform: `translate(${centreOf(cell)})`, r }),
  );
}

/** Labels the rows and columns. If not all names fit, those of gateways with a problem have priority. */
function drawNames(members: Member[], circled: Link[], layout: MatrixLayout): SVGElement[] {
  const marks = new Map<Member, Grade>();
  for (const { one, other, grade } of circled) marks.set(one, grade).set(other, grade);
  for (const member of members) if (isUnreachable(member.gateway)) marks.set(member, 'down');

  const shown: Member[] = [];
  for (const member of [...marks.keys(), ...members]) {
    const hasRoom = shown.every(({ position }) => Math.abs(position - member.position) * layout.cellHeight >= LINE_PX);
    if (hasRoom) shown.push(member);
  }

  return shown.flatMap((member) => {
    const { x, y, width, height } = boxOf(layout, member.position, member.position);
    const column = layout.hasUprightLabels
      ? { class: 'upright', transform: `translate(${x + width / 2} ${layout.labelsBottom}) rotate(-90)` }
      : { x: x + width / 2, y: layout.labelsBottom / 2 };
    const row = { class: 'row-name', x: layout.labelsRight, y: y + height / 2 };
    return [row, column].map((place) => svg('text', { ...place, 'data-mark': marks.get(member) }, member.label));
  });
}
