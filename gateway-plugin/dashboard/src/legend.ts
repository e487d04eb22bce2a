// Legend entries and labels that several panels share.
import { font } from './canvas';
import { el, svg } from './dom';
import { groupColour, theme } from './theme';

/**
 * Draws a short label centred at (x, y), on a solid plate that keeps it legible over any pattern. The plate is outlined
 * in the colour of a group of in-sync gateways, unless `group` is `null`.
 */
export function drawGroupLabel(
  context: CanvasRenderingContext2D,
  text: string,
  x: number,
  y: number,
  fontSize: number,
  group: number | null,
): void {
  context.font = font(fontSize, 700);
  context.textAlign = 'center';
  const width = Math.max(fontSize + 2, context.measureText(text).width + 6);

  context.fillStyle = theme().panel;
  context.beginPath();
  context.roundRect(x - width / 2, y - fontSize * 0.66, width, fontSize * 1.32, 3);
  context.fill();
  if (group !== null) {
    context.strokeStyle = groupColour(group);
    context.lineWidth = 1;
    context.stroke();
  }

  context.fillStyle = theme().ink;
  context.fillText(text, x, y + 0.5);
}

/** Creates a legend entry: a small swatch followed by its label. */
export function legendKey(kind: string, label: string): HTMLElement {
  const attributes = { class: `swatch ${kind}`, viewBox: '0 0 14 14', 'aria-hidden': 'true' };
  return el('span', { class: 'key' }, svg('svg', attributes, ...swatchShapes(kind)), label);
}

/** Returns the SVG shapes for a 14 × 14 swatch. The kinds `series-N` and `series-N-dashed` stand for chart lines. */
function swatchShapes(kind: string): SVGElement[] {
  switch (kind) {
    case 'hatched':
      return [box('edge'), path('stroke', 'M1 7l6-6M2 12L12 2M7 13l6-6')];
    case 'oneway':
      return [box('bad-edge'), path('bad-fill', 'M10 7L5 4v6z')];
    case 'unlinked':
      return [box('edge'), path('stroke', 'M4 4l6 6M10 4l-6 6')];
    case 'unreachable':
      return [box('edge'), svg('circle', { class: 'stroke', cx: 7, cy: 7, r: 3 })];
    case 'diamond':
      return [path('bad-fill', 'M7 1l6 6-6 6-6-6z')];
    case 'tick':
      return [path('tick', 'M4 1v12M10 1v12')];
    case 'lag':
      return [path('lag', 'M1 13V9h3V5h3v5h3V7h3v6z')];
    case 'dirty':
      return [path('tick', 'M1 11h3M6 11h3M11 11h2')];
    case 'bar':
      return [path('accent-fill', 'M1 13V5h3v8zM5.5 13V5h3v8zM10 13V5h3v8z')];
    case 'bar-differs':
      return [path('bad-fill', 'M4 13v-2h6v2zM4 9.5V7.5h6v2zM4 6V4h6v2z')];
    default: {
      const [, series = 'stroke', dashed] = /^(series-\d)(-dashed)?$/.exec(kind) ?? [];
      return [svg('path', { class: series, d: 'M1 7h12', 'stroke-dasharray': dashed ? '3 2' : null })];
    }
  }
}

function box(cssClass: string): SVGElement {
  return svg('rect', { x: 1, y: 1, width: 12, height: 12, rx: 2, class: cssClass });
}

function path(cssClass: string, outline: string): SVGElement {
  return svg('path', { class: cssClass, d: outline });
}
