// Turns stored snapshots into time series for the charts.
import type { Entry, Store } from './store';

/** A point on the time axis. A point without an entry breaks the line. */
export interface Point {
  t_ms: number;
  entry: Entry | null;
}

/** Returns the points in a time range, with a break wherever snapshots are missing. */
export function timePoints(store: Store, from_ms: number, to_ms: number): Point[] {
  const points: Point[] = [];

  for (const entry of store.entriesToDraw(from_ms, to_ms)) {
    const previous = points.at(-1);
    if (entry.gap && previous) points.push({ t_ms: previous.t_ms + 1, entry: null });

    // The chart needs strictly increasing times.
    points.push({ t_ms: Math.max(entry.t_ms, (points.at(-1)?.t_ms ?? -1) + 0.001), entry });
  }
  return points;
}

export function valuesAt(points: Point[], value: (entry: Entry) => number | null): (number | null)[] {
  return points.map(({ entry }) => (entry ? value(entry) : null));
}

export function sum(values: number[]): number {
  return values.reduce((total, value) => total + value, 0);
}

/** For each point, divides two sums over a sliding window of `span_ms`. Yields `null` where the denominator is 0. */
export function trailingRatio(
  points: Point[],
  span_ms: number,
  numerator: (entry: Entry) => number,
  denominator: (entry: Entry) => number,
): (number | null)[] {
  let numeratorSum = 0;
  let denominatorSum = 0;
  let windowStart = 0;

  return points.map(({ t_ms, entry }) => {
    if (!entry) return null;
    numeratorSum += numerator(entry);
    denominatorSum += denominator(entry);

    // Subtract the points that have left the window.
    let oldest = points[windowStart];
    while (oldest && oldest.t_ms <= t_ms - span_ms) {
      if (oldest.entry) {
        numeratorSum -= numerator(oldest.entry);
        denominatorSum -= denominator(oldest.entry);
      }
      windowStart += 1;
      oldest = points[windowStart];
    }

    return denominatorSum > 0 ? numeratorSum / denominatorSum : null;
  });
}

/** Returns the entries in the `span_ms` up to and including `t_ms`. */
export function trailingEntries(store: Store, t_ms: number, span_ms: number): Entry[] {
  const end = store.indexAt(t_ms) + 1;
  let first = end;
  while (first > 0 && (store.entries[first - 1]?.t_ms ?? 0) > t_ms - span_ms) first -= 1;
  return store.entries.slice(first, end);
}
