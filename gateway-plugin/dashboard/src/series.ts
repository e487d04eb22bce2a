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
