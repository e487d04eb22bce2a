// The charts that lead the convergence page: lag, propagation delay and mesh traffic.
import { byteRate, duration, durationTick } from '../format';
import { TERMS } from '../glossary';
import { DASH, type ChartSpec } from '../overview/chart';
import type { NetworkView } from '../snapshot';
import type { Entry } from '../store';
import { isSplit, lagOf } from './health';
import { highest } from './topology';

/** Returns how far the worst gateway is behind, including the gateways that cannot be reached. */
export function worstLag({ derived }: Entry): number | null {
  return highest([...derived.health.values()].map(lagOf));
}

function worstReachableLag({ derived }: Entry): number | null {
  return highest([...derived.health.values()].map(({ lag_ms }) => lag_ms));
}

/**
 * Returns a propagation delay, or `null` while gateways are unreachable. Only updates that arrive have a delay, so
 * losing the most distant gateways would look like an improvement.
 */
export function unlessSplit(delay_ms: number | null, { derived }: Entry): number | null {
  return isSplit(derived.health) ? null : delay_ms;
}

function describeRecovery({ last_recovery: last, disrupted_ms }: NetworkView): string {
  if (!last || disrupted_ms !== null) return '';

  // A recovery is timed by snapshots, so milliseconds would be false precision.
  const recovery = duration(Math.round(last.duration_ms / 100) * 100);
  return `last recovery took ${recovery}, ${duration(last.age_ms)} ago`;
}

/** Formats a propagation delay. Gateways count whole milliseconds, up to the last bound of their histogram. */
export function describeDelay(ms: number | null, { snapshot }: Entry): string {
  if (ms === 0) return `< ${duration(1)}`;
  return ms === snapshot.propagation_bounds_ms.at(-1) ? `≥ ${duration(ms)}` : duration(ms);
}

export const MESH_CHARTS: ChartSpec[] = [
  {
    id: 'lag',
    title: 'Lag',
    hint: TERMS.lag,
    window: 'age of the oldest missing update',
    format: duration,
    formatTick: durationTick,
    softMax: 1000,
    coversAllGateways: true,
    lines: [
      { label: 'worst gateway', colour: 0, fill: true, value: worstLag },
      {
        label: 'among the reachable',
        colour: 3,
        dash: DASH,
        isOptional: true,
        value: (entry) => (isSplit(entry.derived.health) ? worstReachableLag(entry) : null),
      },
    ],
    note: ({ snapshot }) => describeRecovery(snapshot.network),
  },
  {
    id: 'propagation',
    title: 'Propagation delay',
    hint: TERMS.propagation,
    window: '10 s window',
    format: describeDelay,
    formatTick: durationTick,
    softMax: 10,
    lines: [
      {
        label: 'p50',
        colour: 0,
        fill: true,
        value: (entry) => unlessSplit(entry.snapshot.network.propagation_p50_ms, entry),
      },
      {
        label: 'p99',
        colour: 3,
        dash: DASH,
        value: (entry) => unlessSplit(entry.snapshot.network.propagation_p99_ms, entry),
      },
    ],
    note: ({ snapshot, derived }) => {
      if (isSplit(derived.health)) return 'updates are not arriving';
      return snapshot.network.propagation_p50_ms === null ? 'no recent updates' : '';
    },
  },
  {
    id: 'traffic',
    title: 'Mesh traffic',
    hint: TERMS['mesh traffic'],
    window: '10 s window',
    format: byteRate,
    formatTick: byteRate,
    softMax: 1000,
    lines: [
      { label: 'sent per gateway', colour: 0, fill: true, value: ({ snapshot }) => snapshot.network.sent_bytes_per_s },
      {
        label: 'of which repair',
        colour: 3,
        dash: DASH,
        isOptional: true,
        value: ({ snapshot }) => snapshot.network.repair_bytes_per_s,
      },
    ],
  },
];
