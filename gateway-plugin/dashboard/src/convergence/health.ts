// Labels the conditions that the snapshot gives for the gateways, and tracks how long each has lasted.
import type { Condition, GatewayView, HealthView, MeshSnapshot } from '../snapshot';

/** The conditions, worst first. `word` selects the colour, and `icon` names a verdict whose icon is reused. */
export const CONDITIONS = {
  differs: { label: 'Index differs', word: 'diverged', icon: 'diverged' },
  isolated: { label: 'Isolated', word: 'partitioned', icon: 'partitioned' },
  unreachable: { label: 'Unreachable', word: 'partitioned', icon: 'partitioned' },
  syncing: { label: 'Copying the index', word: 'converging', icon: 'converging' },
  lagging: { label: 'Lagging', word: 'converging', icon: 'converging' },
  link_down: { label: 'Link down', word: 'partitioned', icon: 'warning' },
  unknown: { label: 'Unknown', word: 'unknown', icon: 'unknown' },
  in_sync: { label: 'In sync', word: 'converged', icon: 'converged' },
  dropped: { label: 'No longer in DNS', word: 'unknown', icon: 'waiting' },
  left: { label: 'Shut down', word: 'unknown', icon: 'waiting' },
} as const;

/** Returns how to display a condition. One from a newer gateway version is shown as unknown. */
export function conditionStyle(condition: Condition): (typeof CONDITIONS)[Condition] {
  return CONDITIONS[Object.hasOwn(CONDITIONS, condition) ? condition : 'unknown'];
}

/** Returns whether the mesh still expects a gateway in this condition. */
export function isMember(condition: Condition): boolean {
  return condition !== 'left' && condition !== 'dropped';
}

/** What the gateway table shows of one snapshot. */
type Observation = HealthView &
  Pick<GatewayView, 'name' | 'zone' | 'clock_ahead_ms' | 'propagation_p99_ms' | 'sent_bytes_per_s'>;

export interface GatewayHealth extends Observation {
  /** How long the condition has lasted. */
  for_ms: number;
  /** Whether the condition may have begun before the first snapshot, which makes `for_ms` a lower bound. */
  isLowerBound: boolean;
}

/** Follows the gateways through consecutive snapshots. */
export class HealthTracker {
  private previous = new Map<string, GatewayHealth>();
  private previous_ms = 0;

  /** Returns each gateway's health by name. `t_ms` must never decrease. */
  next(snapshot: MeshSnapshot, t_ms: number): Map<string, GatewayHealth> {
    const current = new Map<string, GatewayHealth>();
    for (const { name, zone, health, clock_ahead_ms, propagation_p99_ms, sent_bytes_per_s } of snapshot.gateways) {
      const observation = { name, zone, clock_ahead_ms, propagation_p99_ms, sent_bytes_per_s, ...health };
      current.set(name, this.withDuration(observation, t_ms));
    }

    this.previous = current;
    this.previous_ms = t_ms;
    return current;
  }

  private withDuration(now: Observation, t_ms: number): GatewayHealth {
    if (now.silent_ms !== null) return { ...now, for_ms: now.silent_ms, isLowerBound: false };

    const before = this.previous.get(now.name);
    if (before?.condition === now.condition) {
      return { ...now, for_ms: before.for_ms + t_ms - this.previous_ms, isLowerBound: before.isLowerBound };
    }

    const for_ms = now.condition === 'lagging' ? (now.lag_ms ?? 0) : 0;
    return { ...now, for_ms, isLowerBound: this.previous.size === 0 };
  }
}
