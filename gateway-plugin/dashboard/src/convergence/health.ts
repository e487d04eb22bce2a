// Reduces each gateway's links, lag and clock to one condition, and tracks how long that condition has lasted.
//
// The thresholds and the reachability rule match those in `gateway-plugin/status`, so that the conditions agree with
// the verdict. Unlike the verdict, conditions are not debounced.
import { isCurrent, isStale } from '../order';
import { LINK, type GatewayView, type MeshSnapshot } from '../snapshot';

/** A shorter lag is normal, because some updates are always in flight. */
export const LAG_MS_MAX = 1000;
/** A gateway is unreachable if no reachable gateway has heard from it for this long. */
const SILENT_MS_MAX = 2500;

/** The conditions, worst first. `word` selects the colour, and `icon` names a verdict whose icon is reused. */
export const CONDITIONS = {
  differs: { label: 'Index differs', word: 'diverged', icon: 'diverged' },
  isolated: { label: 'Isolated', word: 'partitioned', icon: 'partitioned' },
  unreachable: { label: 'Unreachable', word: 'partitioned', icon: 'partitioned' },
  wrong_clock: { label: 'Wrong clock', word: 'degraded', icon: 'slow' },
  syncing: { label: 'Copying the index', word: 'converging', icon: 'converging' },
  lagging: { label: 'Lagging', word: 'converging', icon: 'converging' },
  link_down: { label: 'Link down', word: 'partitioned', icon: 'warning' },
  unknown: { label: 'Unknown', word: 'unknown', icon: 'unknown' },
  in_sync: { label: 'In sync', word: 'converged', icon: 'converged' },
  dropped: { label: 'No longer in DNS', word: 'unknown', icon: 'waiting' },
  left: { label: 'Shut down', word: 'unknown', icon: 'waiting' },
} as const;

export type Condition = keyof typeof CONDITIONS;

/** Returns whether the mesh still expects a gateway in this condition. */
export function isMember(condition: Condition): boolean {
  return condition !== 'left' && condition !== 'dropped';
}

/** A gateway's state in one snapshot. Values that are unknown or outdated are `null`. */
interface Observation {
  name: string;
  condition: Condition;
  /** The largest lag behind any connected peer. */
  lag: { updates: number; ms: number } | null;
  connectedPeers: number | null;
  clock_ahead_ms: number | null;
  /** How long an unreachable gateway has been silent. */
  silent_ms: number | null;
}

export interface GatewayHealth extends Observation {
  /** How long the condition has lasted. */
  for_ms: number;
  /** Whether the condition may have begun before the first snapshot, which makes `for_ms` a lower bound. */
  isLowerBound: boolean;
}

export function needsAttention({ condition }: GatewayHealth): boolean {
  return condition !== 'in_sync' && isMember(condition);
}

/** Follows the gateways through consecutive snapshots. */
export class HealthTracker {
  private previous = new Map<string, GatewayHealth>();
  private previous_ms = 0;

  /** Returns each gateway's health by name. `t_ms` must never decrease. */
  next(snapshot: MeshSnapshot, t_ms: number): Map<string, GatewayHealth> {
    const reachable = reachableGateways(snapshot.gateways);
    const current = new Map<string, GatewayHealth>();
    for (const [index, gateway] of snapshot.gateways.entries()) {
      current.set(gateway.name, this.withDuration(observe(snapshot, gateway, index, reachable), t_ms));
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

    const for_ms = now.condition === 'lagging' ? (now.lag?.ms ?? 0) : 0;
    return { ...now, for_ms, isLowerBound: this.previous.size === 0 };
  }
}

/** Determines the condition of the gateway at `index`. A cause, such as a wrong clock, outranks the resulting lag. */
function observe(snapshot: MeshSnapshot, gateway: GatewayView, index: number, reachable: Set<number>): Observation {
  const { gateways, verdict } = snapshot;
  const unmeasured = { name: gateway.name, lag: null, connectedPeers: null, clock_ahead_ms: null, silent_ms: null };
  if (gateway.left) return { ...unmeasured, condition: gateway.dropped_from_dns ? 'dropped' : 'left' };
  if (verdict.word === 'unknown') return { ...unmeasured, condition: 'unknown' };

  if (!reachable.has(index)) {
    const silent_ms = Math.min(...[...reachable].map((listener) => silence_ms(gateways[listener], index)));
    // A gateway that nobody has heard from yet, or that was just announced, is probably still connecting.
    if (silent_ms === Infinity || silent_ms <= SILENT_MS_MAX) return { ...unmeasured, condition: 'unknown' };
    return { ...unmeasured, condition: 'unreachable', silent_ms };
  }
  if (isStale(gateway)) return { ...unmeasured, condition: 'unknown' };

  const { hasLinkDown, ...links } = summarizeLinks(gateway, reachable);
  let condition: Condition = 'unknown';
  if (verdict.word === 'diverged' && (gateway.group ?? 0) > 0) condition = 'differs';
  else if (gateway.clock === 'ahead' || gateway.clock === 'behind') condition = 'wrong_clock';
  else if (reachable.size === 1 && verdict.missing > 0) condition = 'isolated';
  else if (gateway.phase === 'joining' || gateway.phase === 'dirty') condition = 'syncing';
  else if (links.lag && links.lag.ms >= LAG_MS_MAX) condition = 'lagging';
  else if (hasLinkDown && verdict.word === 'partitioned') condition = 'link_down';
  else if (gateway.group === 0 || (gateway.group !== null && links.lag)) condition = 'in_sync';

  return { ...unmeasured, ...links, condition, clock_ahead_ms: gateway.clock_ahead_ms };
}

/** Summarizes a gateway's links to the reachable gateways. The lag on a link that is down is outdated, and ignored. */
function summarizeLinks(
  gateway: GatewayView,
  reachable: Set<number>,
): Pick<Observation, 'lag' | 'connectedPeers'> & { hasLinkDown: boolean } {
  let lag: Observation['lag'] = null;
  let up = 0;
  let down = 0;

  for (const peer of reachable) {
    const link = gateway.links[peer];
    if (!link) continue;
    if (!isCurrent(gateway, link)) {
      down += 1;
      continue;
    }

    up += 1;
    if (link[LINK.lag_ms] === null) continue;
    lag ??= { updates: 0, ms: 0 };
    lag.updates = Math.max(lag.updates, link[LINK.lag_ops] ?? 0);
    lag.ms = Math.max(lag.ms, link[LINK.lag_ms] ?? 0);
  }

  const areAllKnown = up + down === reachable.size - 1;
  return { lag, connectedPeers: areAllKnown ? up : null, hasLinkDown: down > 0 };
}

/** Returns how long ago `listener` heard from the gateway at index `sender`, or infinity if it never has. */
function silence_ms(listener: GatewayView | undefined, sender: number): number {
  return (listener?.links[sender]?.[LINK.last_seen_ms] ?? Infinity) + (listener?.age_ms ?? 0);
}

/** Returns the gateways that the reporting gateway reaches. In a simulation without one, returns the largest group. */
function reachableGateways(gateways: GatewayView[]): Set<number> {
  const viewer = gateways.findIndex(({ me }) => me);
  if (viewer >= 0) return reachableFrom(gateways, viewer);

  let largest = new Set<number>();
  for (const [index, gateway] of gateways.entries()) {
    if (gateway.left || isStale(gateway) || largest.has(index)) continue;
    const group = reachableFrom(gateways, index);
    if (group.size > largest.size) largest = group;
  }
  return largest;
}

/** Searches the links breadth-first. Iterating over a set also visits the elements that are added along the way. */
function reachableFrom(gateways: GatewayView[], start: number): Set<number> {
  const reached = new Set([start]);
  for (const from of reached) {
    if (reached.size === gateways.length) break;
    const listener = gateways[from];
    gateways.forEach(({ left }, to) => {
      if (!left && isCurrent(listener, listener?.links[to]) && silence_ms(listener, to) <= SILENT_MS_MAX)
        reached.add(to);
    });
  }
  return reached;
}
