// Selects the snapshot whose tables a panel draws. In a large mesh, the store keeps the tables of only some older snapshots.
import { duration } from './format';
import { order } from './order';
import type { Scene } from './panel';
import { SPARED_MS } from './store';

export const TOO_OLD = 'This snapshot is too old: its tables are not stored any more.';

/** Returns the scene of the last snapshot with tables at the cursor, and a note if it is an earlier one; `null` if none is close. */
export function withTables(scene: Scene): (Scene & { note: string }) | null {
  if (scene.entry.tables) return { ...scene, note: '' };
  const [first, end] = scene.store.range(scene.entry.t_ms - SPARED_MS, scene.entry.t_ms);
  const entry = scene.store.entries.slice(first, end).findLast(({ tables }) => tables);
  if (!entry) return null;
  const note = `This is the state ${duration(scene.entry.t_ms - entry.t_ms)} before the cursor. `;
  const snapshot = scene.store.unpack(entry);
  return { ...scene, entry, snapshot, order: order(snapshot.gateways), note };
}
