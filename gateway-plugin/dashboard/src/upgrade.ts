// Converts snapshots from older recordings to the current version, so that no other code knows the old versions.
//
// `covey-sim play` has the same conversions in `status/src/recording.rs`. The snapshot is validated afterwards, so a
// conversion must tolerate any JSON.
import { isObject } from './check';

/** The oldest snapshot version that can be read. Never raise it, because users keep their recordings. */
export const VERSION_MIN = 6;

/** Converts a snapshot of any supported version in place. */
export function upgrade(snapshot: Record<string, unknown>): void {
  if (snapshot.version === 6) upgrade6To7(snapshot);
}

/** Converts a snapshot of version 6. Fields that version 7 has dropped are ignored, like all unknown fields. */
function upgrade6To7(snapshot: Record<string, unknown>): void {
  snapshot.version = 7;
  addUnexpectedMisses(snapshot);

  const gateways = Array.isArray(snapshot.gateways) ? snapshot.gateways.filter(isObject) : [];
  for (const gateway of gateways) {
    const { traffic, health } = gateway;
    if (isObject(traffic)) {
      const repair_bytes = bytesOf(traffic.repair);
      gateway.traffic = { sent_bytes: bytesOf(traffic.push) + bytesOf(traffic.control) + repair_bytes, repair_bytes };
    }

    // This condition hid the replica's state. An incident of the same name still reports the clock.
    if (isObject(health) && health.condition === 'wrong_clock') health.condition = 'unknown';
  }
}

/** Returns the bytes sent in one traffic class, or `NaN`, which the validation rejects. */
function bytesOf(sent: unknown): number {
  return isObject(sent) && typeof sent.bytes === 'number' ? sent.bytes : NaN;
}

/** Adds the miss cause `unexpected` to all results. Version 6 counted those misses under its other causes. */
function addUnexpectedMisses(snapshot: Record<string, unknown>): void {
  for (const owner of [snapshot, snapshot.models, snapshot.tenants, snapshot.workers].flat()) {
    if (isObject(owner) && isObject(owner.results) && isObject(owner.results.miss_causes)) {
      owner.results.miss_causes.unexpected = 0;
    }
  }
}
