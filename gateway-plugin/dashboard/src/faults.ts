// Turns the simulator's injected faults into time periods, and stacks overlapping periods in lanes for drawing.
import type { FaultView } from './snapshot';
import type { Entry } from './store';

export interface FaultPeriod {
  kind: string;
  text: string;
  from_ms: number;
  to_ms: number;
  lane: number;
}

/** Returns the period during which each fault was active, sorted by start time. */
export function faultPeriods(entries: Entry[], lanesMax = 8): FaultPeriod[] {
  const active = new Map<string, FaultPeriod>();
  const periods: FaultPeriod[] = [];

  for (const { snapshot, t_ms } of entries) {
    // A period extends to the first snapshot that no longer lists its fault.
    const currentKeys = new Set(snapshot.faults.map(faultKey));
    for (const [key, period] of active) {
      period.to_ms = t_ms;
      if (!currentKeys.has(key)) active.delete(key);
    }

    for (const fault of snapshot.faults) {
      if (active.has(faultKey(fault))) continue;
      // Convert the start time from the snapshot's clock to the store's timeline.
      const from_ms = Math.min(fault.since_ms + t_ms - snapshot.t_ms, t_ms);
      const period = { kind: fault.kind, text: fault.text || fault.kind, from_ms, to_ms: t_ms, lane: 0 };
      active.set(faultKey(fault), period);
      periods.push(period);
    }
  }

  periods.sort((a, b) => a.from_ms - b.from_ms);
  assignLanes(periods, lanesMax);
  return periods;
}

/** Puts each period into the first free lane (greedy interval partitioning). Any overflow goes into the last lane. */
function assignLanes(periods: FaultPeriod[], lanesMax: number): void {
  const laneEnds: number[] = [];
  for (const period of periods) {
    const freeLane = laneEnds.findIndex((end_ms) => end_ms <= period.from_ms);
    period.lane = freeLane >= 0 ? freeLane : Math.min(laneEnds.length, lanesMax - 1);
    laneEnds[period.lane] = Math.max(laneEnds[period.lane] ?? 0, period.to_ms);
  }
}

function faultKey(fault: FaultView): string {
  return `${fault.kind}\n${fault.gateways.join()}\n${fault.since_ms}\n${fault.text}`;
}
