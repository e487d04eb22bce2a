// Labels the conditions that the snapshot gives for the gateways, and says how far each is behind.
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

/** Returns the verdict whose colour a condition has. A gateway is never shown as worse than the mesh that it impairs. */
export function colourOf(condition: Condition, meshVerdict: string): string {
  const { word } = conditionStyle(condition);
  return word === 'partitioned' && meshVerdict === 'degraded' ? meshVerdict : word;
}

/** Returns whether the mesh still expects a gateway in this condition. */
export function isMember(condition: Condition): boolean {
  return condition !== 'left' && condition !== 'dropped';
}

/** What the page keeps of a gateway for its charts and the gateway table. */
export type GatewayHealth = HealthView &
  Pick<GatewayView, 'name' | 'zone' | 'clock_ahead_ms' | 'propagation_p99_ms' | 'sent_bytes_per_s'>;

export function healthByName({ gateways }: MeshSnapshot): Map<string, GatewayHealth> {
  const byName = new Map<string, GatewayHealth>();
  for (const { name, zone, health, clock_ahead_ms, propagation_p99_ms, sent_bytes_per_s } of gateways)
    byName.set(name, { name, zone, clock_ahead_ms, propagation_p99_ms, sent_bytes_per_s, ...health });
  return byName;
}

/**
 * Returns how far a gateway is behind, in milliseconds. Nobody can count the updates that do not cross a partition, so
 * an unreachable gateway is behind by as long as it has been silent.
 */
export function lagOf({ silent_ms, lag_ms }: HealthView): number | null {
  return silent_ms ?? lag_ms;
}

/** Returns whether some gateways are unreachable, so that measurements cover only one side of the mesh. */
export function isSplit(health: Map<string, GatewayHealth>): boolean {
  return [...health.values()].some(({ condition }) => condition === 'unreachable');
}
