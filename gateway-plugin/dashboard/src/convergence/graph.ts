// Draws a small mesh as a graph: the gateways on an ellipse, and each link with its round-trip time and loss.
import { svg } from '../dom';
import { percent } from '../format';
import { conditionStyle } from './health';
import {
  GRADES,
  describeLink,
  isLossy,
  isSlow,
  roundTrip,
  shortName,
  works,
  type Link,
  type Member,
  type Topology,
} from './topology';

const NODE = { width: 108, height: 50 };
const LABEL = { width: 86, height: 40 };

interface Point {
  x: number;
  y: number;
}

/** Returns whether the labels of all links fit without overlapping. */
export function fitsGraph({ members }: Topology, width: number): boolean {
  return members.length <= (width < 560 ? 3 : 5);
}

export function drawGraph({ members, links }: Topology, width: number, heightMax: number): SVGElement {
  const height = Math.min(heightMax, width * 0.85);
  const points = layOut(members.length, width, height);
  const at = ({ position }: Member): Point => points[position] ?? { x: 0, y: 0 };

  const lines = links.toReversed().map((link) => {
    const path = [at(link.one), at(link.other)].map(({ x, y }) => `${x} ${y}`).join('L');
    return svg('path', { class: 'wire', 'data-grade': link.grade, d: `M${path}` });
  });
  const labels = links.map((link) => {
    // The diagonals of a rectangle cross at their midpoints.
    const isDiagonal = members.length === 4 && link.other.position - link.one.position === 2;
    return drawLabel(link, between(at(link.one), at(link.other), isDiagonal ? 0.3 : 0.5));
  });
  const nodes = members.map((member) => drawNode(member, at(member)));
  return svg('svg', { class: 'graph', width, height }, ...lines, ...labels, ...nodes);
}

/** Returns the corners of a regular polygon with a level base, stretched to fill the drawing. */
function layOut(count: number, width: number, height: number): Point[] {
  const start = count % 2 === 0 ? -0.5 : 0;
  const angles = Array.from({ length: count }, (_, index) => (2 * Math.PI * (start + index)) / count);
  const fill = count <= 4 && width > 400 ? 0.85 : 0.98;

  const stretch = (values: number[], span: number): number[] => {
    const low = Math.min(...values);
    const range = Math.max(...values) - low;
    return values.map((value) => (range < 1e-6 ? 0 : ((value - low) / range - 0.5) * span * fill));
  };
  const xs = stretch(angles.map(Math.sin), Math.min(width, 1.5 * height) - NODE.width);
  const ys = stretch(angles.map(Math.cos), height - NODE.height);
  return xs.map((x, index) => ({ x: width / 2 + x, y: height / 2 - (ys[index] ?? 0) }));
}

function between(from: Point, to: Point, fraction: number): Point {
  return { x: from.x + (to.x - from.x) * fraction, y: from.y + (to.y - from.y) * fraction };
}

function drawNode({ gateway, label }: Member, centre: Point): SVGElement {
  const style = conditionStyle(gateway.health.condition);
  return svg(
    'g',
    { class: 'node', 'data-word': style.word, transform: translate(centre) },
    svg('title', {}, gateway.name),
    plate(NODE),
    ...(gateway.zone === undefined ? [] : [drawZoneTag(gateway.zone)]),
    svg('text', { y: -8 }, label),
    svg('text', { y: 11, class: 'condition' }, style.label),
  );
}

/** Draws a zone's name on the upper edge of a node. */
function drawZoneTag(zone: string): SVGElement {
  const name = shortName(zone);
  const attributes = { class: 'zone-tag', transform: translate({ x: 0, y: -NODE.height / 2 }) };
  return svg('g', attributes, plate({ width: 16 + 6.6 * name.length, height: 16 }), svg('text', {}, name));
}

function drawLabel(link: Link, centre: Point): SVGElement {
  const attributes = { class: 'reading', 'data-grade': link.grade, transform: translate(centre) };
  const label = svg('g', attributes, svg('title', {}, describeLink(link)));

  if (works(link)) {
    label.append(
      plate(LABEL),
      svg('text', { y: -8, 'data-mark': isSlow(link) && 'slow' }, roundTrip(link.rtt_ms)),
      svg('text', { y: 8, 'data-mark': isLossy(link) && 'lossy' }, `${percent(link.loss)} loss`),
    );
  } else {
    label.append(plate({ ...LABEL, height: 24 }), svg('text', { 'data-mark': link.grade }, GRADES[link.grade].label));
  }
  return label;
}

function plate({ width, height }: typeof NODE): SVGElement {
  return svg('rect', { x: -width / 2, y: -height / 2, width, height, rx: 8 });
}

function translate({ x, y }: Point): string {
  return `translate(${Math.round(x)} ${Math.round(y)})`;
}
