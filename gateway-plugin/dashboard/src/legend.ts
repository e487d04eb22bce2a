// Legend entries that several panels share.
import { el, svg } from './dom';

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
