// Draws a large mesh as an adjacency matrix. One bad link is a spot, one bad gateway a cross, and a partition two blocks.
//
// All cells of a grade share one path, because 4,000 elements would be too slow to replace with every snapshot.
import { svg } from '../dom';
import { percent } from '../format';
import {
  WORST_FIRST,
  isUnreachable,
  linkBetween,
  membersByZone,
  roundTrip,
  shortName,
  works,
  type Grade,
  type Link,
  type Member,
  type Topology,
} from './topology';

const CHAR_PX = 6.6;
const LINE_PX = 13;
/** Cells of this size show their measurements instead of a symbol. */
const NUMBERS_PX = 42;
/** Up to this many of the worst links are circled, because single cells are easy to miss. */
const CIRCLED_MAX = 4;

/** Symbols that keep the grades apart without colour, relative to a cell's centre. A cell is one unit wide. */
const SYMBOLS: Record<Grade, string> = {
  down: 'm-.18-.18l.36.36m0-.36l-.36.36',
  lossy: 'm0-.22v.24m0 .19v.02',
  slow: 'm-.16 0h.32',
  unknown: 'h.01',
  healthy: '',
};

/** A column and a row. */
type Cell = [number, number];

/** `onHover` receives the link under the pointer. */
export function drawMatrix(
  { members, links }: Topology,
  width: number,
  heightMax: number,
  onHover: (link: Link | null) => void,
): SVGElement {
  const zones = membersByZone(members);
  const margin = widthOf(members.map(({ label }) => label));
  const zoneMargin = zones.size === 0 ? 0 : widthOf([...zones.keys()].map(shortName));
  const cell_px = Math.max(2, Math.floor((Math.min(width - zoneMargin, heightMax) - margin) / members.length));
  const hasNumbers = cell_px >= NUMBERS_PX;

  const grid = svg('g', { transform: `scale(${cell_px})` });
  for (const grade of WORST_FIRST) {
    const cells = links.filter((link) => link.grade === grade).flatMap(cellsOf);
    const hasSymbol = !hasNumbers || grade === 'down' || grade === 'unknown';
    grid.append(drawCells(grade, cells, 1 - (hasNumbers ? 2 : 1) / cell_px, hasSymbol));
  }

  const worst = links.filter(({ grade }) => grade === links[0]?.grade && grade !== 'healthy');
  const circled = worst.length <= CIRCLED_MAX ? worst : [];
  const overlays = hasNumbers
    ? links.filter(works).flatMap((link) => drawNumbers(link, cell_px))
    : circled.flatMap((link) => drawCircles(link, cell_px));

  const size = margin + cell_px * members.length;
  const root = svg(
    'svg',
    {
      class: 'matrix',
      width: size + zoneMargin,
      height: size,
      viewBox: `${-margin} ${-margin} ${size + zoneMargin} ${size}`,
    },
    grid,
    ...[...zones].flatMap(([name, inZone]) => drawZone(name, inZone, cell_px, members.length)),
    ...overlays,
    ...drawNames(members, circled, cell_px),
  );

  root.addEventListener('pointermove', ({ clientX, clientY }) => {
    const { left, top } = root.getBoundingClientRect();
    const [one, other] = [clientY - top, clientX - left].map((px) => members[Math.floor((px - margin) / cell_px)]);
    onHover(one && other && one !== other ? linkBetween(one, other) : null);
  });
  return root;
}

/** Draws a single cell, for the legend. */
export function drawSwatch(grade: Grade): SVGElement {
  return svg(
    'svg',
    { class: 'swatch', viewBox: '0 0 1 1', 'aria-hidden': 'true' },
    drawCells(grade, [[0, 0]], 1, true),
  );
}

/** Returns the width of a margin that fits each of these labels. */
function widthOf(labels: string[]): number {
  return Math.ceil(10 + CHAR_PX * Math.max(...labels.map(({ length }) => length)));
}

/** Outlines the links within a zone, and names the zone to the right of its rows. */
function drawZone(name: string, members: Member[], cell_px: number, columns: number): SVGElement[] {
  const start = (members[0]?.position ?? 0) * cell_px - 0.5;
  const side = members.length * cell_px;
  return [
    svg('rect', { class: 'zone', x: start, y: start, width: side, height: side }),
    svg('text', { class: 'zone-name', x: columns * cell_px + 6, y: start + side / 2 }, shortName(name)),
  ];
}

function cellsOf({ one, other }: Link): Cell[] {
  return [
    [one.position, other.position],
    [other.position, one.position],
  ];
}

function drawCells(grade: Grade, cells: Cell[], side: number, hasSymbol: boolean): SVGElement {
  const length = side.toFixed(3);
  const squares = cells.map(([x, y]) => `M${x} ${y}h${length}v${length}H${x}z`);
  const group = svg('g', { 'data-grade': grade }, svg('path', { class: 'cells', d: squares.join('') }));

  if (hasSymbol && SYMBOLS[grade] !== '') {
    const symbols = cells.map(([x, y]) => `M${x} ${y}${SYMBOLS[grade]}`);
    group.append(
      svg('path', { class: 'symbols', transform: `translate(${side / 2} ${side / 2})`, d: symbols.join('') }),
    );
  }
  return group;
}

function drawNumbers(link: Link, cell_px: number): SVGElement[] {
  return cellsOf(link).map((cell) =>
    svg(
      'g',
      { class: 'numbers', 'data-grade': link.grade, transform: `translate(${centre(cell, cell_px).join(' ')})` },
      svg('text', { y: -7 }, roundTrip(link.rtt_ms)),
      svg('text', { y: 7 }, percent(link.loss)),
    ),
  );
}

/** Circles a link's cells, with guide lines to the names of its gateways. */
function drawCircles(link: Link, cell_px: number): SVGElement[] {
  const r = 0.7 * cell_px + 3;
  return cellsOf(link).map((cell) => {
    const [cx, cy] = centre(cell, cell_px);
    const guides = svg('path', { d: `M0 ${cy}H${cx - r}M${cx} 0V${cy - r}` });
    return svg('g', { class: 'circled', 'data-grade': link.grade }, guides, svg('circle', { cx, cy, r }));
  });
}

/** Labels the rows and columns. If not all names fit, those of gateways with a problem have priority. */
function drawNames(members: Member[], circled: Link[], cell_px: number): SVGElement[] {
  const marks = new Map<Member, Grade>();
  for (const { one, other, grade } of circled) marks.set(one, grade).set(other, grade);
  for (const member of members) if (isUnreachable(member.gateway)) marks.set(member, 'down');

  const shown: Member[] = [];
  for (const member of [...marks.keys(), ...members]) {
    if (shown.every(({ position }) => Math.abs(position - member.position) * cell_px >= LINE_PX)) shown.push(member);
  }

  return shown.flatMap((member) => {
    const common = { y: (member.position + 0.5) * cell_px, 'data-mark': marks.get(member) };
    return [
      svg('text', { ...common, class: 'row-name', x: -6 }, member.label),
      svg('text', { ...common, class: 'column-name', x: 6, transform: 'rotate(-90)' }, member.label),
    ];
  });
}

function centre([x, y]: Cell, cell_px: number): [number, number] {
  return [(x + 0.5) * cell_px - 0.5, (y + 0.5) * cell_px - 0.5];
}
