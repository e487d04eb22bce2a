// Estimates quantiles from histogram buckets.

export interface Quantile {
  ms: number;
  /** Set if the quantile falls into the last bucket, which has no upper bound. */
  isLowerBound: boolean;
  /** The fractional bucket index, for drawing. */
  position: number;
}

/**
 * Returns the q-quantile, interpolated linearly within its bucket, or `null` if the histogram is empty. `bounds` holds
 * the upper bound of every bucket but the last.
 */
export function quantile(bounds: number[], counts: number[], q: number): Quantile | null {
  const total = counts.reduce((sum, count) => sum + count, 0);
  if (total === 0) return null;

  const rank = q * total;
  let below = 0;
  for (let bucket = 0; bucket < counts.length; bucket += 1) {
    const count = counts[bucket] ?? 0;
    if (count > 0 && below + count >= rank) {
      const fraction = Math.max(0, Math.min(1, (rank - below) / count));
      const low = bucket === 0 ? 0 : (bounds[bucket - 1] ?? 0);
      const high = bounds[bucket];
      if (high === undefined) return { ms: low, isLowerBound: true, position: bucket + 0.5 };
      return { ms: low + (high - low) * fraction, isLowerBound: false, position: bucket + fraction };
    }
    below += count;
  }
  return null;
}

/** Adds two histograms bucket by bucket. */
export function addCounts(sum: number[], more: number[] | null): number[] {
  if (!more) return sum;
  const length = Math.max(sum.length, more.length);
  return Array.from({ length }, (_, bucket) => (sum[bucket] ?? 0) + (more[bucket] ?? 0));
}
