// The cache curve of a pool as bars next to the actual hit ratio, and its conclusion in one sentence.
import { el } from '../dom';
import { wholePercent } from '../format';
import type { CurveView } from '../snapshot';

/** Smallest difference that counts, in points. The curve is an estimate with an error of up to 2 points. */
const POINTS_MIN = 3;
const FRACTIONS: Record<number, string> = { 0.25: '¼', 0.5: '½' };

/** Returns whether routing or capacity loses hits, and whether more memory would pay. */
export function conclusion({ points, actual }: CurveView): string {
  const [one, two, four] = [1, 2, 4].map((wanted) => points.find(([multiple]) => multiple === wanted)?.[1]);
  if (one === undefined || two === undefined || four === undefined) return '';
  // Differences of the rounded ratios, so that they agree with the labels of the bars.
  const above = (high: number, low: number): number => Math.round(high * 100) - Math.round(low * 100);
  const lacksMemory = above(four, one) >= POINTS_MIN;
  let memory = 'more memory would not pay';
  if (above(two, one) >= POINTS_MIN) memory = `twice the memory would add ${above(two, one)} points`;
  else if (lacksMemory) memory = `it takes four times the memory to add ${above(four, one)} points`;
  if (actual === null) return `The actual hit ratio is not known yet; ${memory}.`;
  const routing = above(one, actual);
  if (routing < POINTS_MIN) return lacksMemory ? `Capacity loses hits, not routing: ${memory}.` : `Neither routing nor capacity loses hits: ${memory}.`;
  return lacksMemory ? `Both lose hits: better routing could add ${routing} points, and ${memory}.` : `Routing loses ${routing} points of hits, not capacity: ${memory}.`;
}

/** Returns the bars. Their labels are text, so screen readers need no other description. */
export function bars({ points, actual }: CurveView): HTMLElement[] {
  const pooled = points.map(([multiple, ratio]) => bar(`${FRACTIONS[multiple] ?? multiple}×`, ratio, multiple === 1 ? 'present' : 'other'));
  return [bar('actual', actual, 'actual'), ...pooled];
}

function bar(label: string, ratio: number | null, kind: string): HTMLElement {
  const made = el('li', { 'data-bar': kind }, el('span', { class: 'size' }, label), el('span', { class: 'fill' }), el('span', { class: 'ratio' }, wholePercent(ratio)));
  made.style.setProperty('--ratio', String(Math.min(1, ratio ?? 0)));
  return made;
}
