// Finds a snapshot whose tables (gateways, workers, tenants and models) are still available. In a large mesh, the store
// keeps them only for recent snapshots and for periodic keyframes.
import { duration } from './format';
import { displayOrder } from './order';
import type { Scene } from './panel';
import { KEYFRAME_MS } from './store';

export const TOO_OLD = 'This snapshot is too old: its details are no longer stored.';

/**
 * Returns the scene itself if it has tables. Otherwise, substitutes the preceding keyframe and says so in `note`.
 * Returns `null` if there is no keyframe nearby.
 */
export function withTables(scene: Scene): (Scene & { note: string }) | null {
  if (scene.entry.tables) return { ...scene, note: '' };

  const candidates = scene.store.entriesBetween(scene.entry.t_ms - KEYFRAME_MS, scene.entry.t_ms);
  const entry = candidates.findLast(({ tables }) => tables);
  if (!entry) return null;

  const note = `Showing the state ${duration(scene.entry.t_ms - entry.t_ms)} before the cursor. `;
  const snapshot = scene.store.unpack(entry);
  return { ...scene, entry, snapshot, order: displayOrder(snapshot.gateways), note };
}
