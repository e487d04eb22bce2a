// Stores the last snapshots, up to one hour, in the order of their arrival.
//
// Each snapshot has a displayed time, which never decreases. It is the time of the snapshot until the clock of the viewer is set back. After
// that, it is later by the size of this step, and an event describes the step.
//
// Tables are stored as JSON. As millions of objects, they would cost the garbage collector up to a tenth of a core.
// In large meshes, most older snapshots lose their tables, so that memory is bounded. The data for the ribbon and the lines remains.
import { reason } from './connection';
import { Deriver, type Derived } from './derive';
import type { EventView, MeshSnapshot } from './snapshot';

export const SNAPSHOTS_MAX = 3600;
/** Largest length of the tables of all snapshots. Those of a large fleet take about 0.5 MB each. */
export const BYTES_MAX = 120_000_000;
/** Period for which tables are stored, in seconds. If they do not fit, older snapshots keep theirs only every `SPARED_MS`. */
const PERIOD_S = 1200;
export const SPARED_MS = 10_000;
/** Share of the bytes for these older snapshots. */
const SPARED_SHARE = 0.6;
/** A larger distance between live snapshots is a gap. */
export const GAP_MS = 3500;

type Tables = Pick<MeshSnapshot, 'gateways' | 'workers' | 'keys' | 'models'>;
const NO_TABLES: Tables = { gateways: [], workers: [], keys: [], models: [] };

export interface Entry {
  /** `Store.unpack` adds the tables. */
  snapshot: Omit<MeshSnapshot, keyof Tables>;
  /** Displayed time. */
  t_ms: number;
  source: string;
  /** Identifies snapshot and source, so that no snapshot is stored twice. */
  key: string;
  derived: Derived;
  /** There is a gap before this snapshot. */
  gap: boolean;
  /** JSON; empty if the tables were removed. */
  tables: string;
}

export type Pushed = 'added' | 'repeated' | 'restarted' | 'stepped';

export class Store {
  entries: Entry[] = [];
  /** Number of changes, for detecting outdated drawings. */
  version = 0;
  dropped = 0;
  private bytes = 0;
  private unpacked: { entry: Entry; snapshot: MeshSnapshot } | null = null;
  private thinned = 0;
  /** The entries before `thinned` that have their tables. */
  private spared: Entry[] = [];
  private deriver = new Deriver();
  private keys = new Set<string>();
  /** Difference between displayed time and the clock of the viewer. */
  private ahead_ms = 0;

  constructor(
    private readonly snapshotsMax = SNAPSHOTS_MAX,
    private readonly bytesMax = BYTES_MAX,
  ) {}

  /** `json` is the received text of the snapshot, which saves serializing it again. */
  push(of: MeshSnapshot, json?: string): Pushed {
    const before = this.last();
    const source = viewerReplicaId(of);
    const key = `${of.seq} ${of.t_ms} ${source}`;
    const pushed = before ? this.follows(before, of, key) : 'added';
    if (pushed === 'repeated') return pushed;
    const back_ms = before ? Math.max(0, before.snapshot.t_ms - of.t_ms) : 0;
    const ahead_ms = before && back_ms > 0 ? before.t_ms + 1 - of.t_ms : this.ahead_ms;
    const news = ownEvents(of, pushed === 'restarted', back_ms);
    const snapshot = news.length > 0 ? { ...of, events: [...news, ...of.events] } : of;
    const t_ms = of.t_ms + ahead_ms;
    const gap = pushed === 'restarted' || (before !== undefined && t_ms - before.t_ms > GAP_MS * (1 + (of.merged ?? 0)) && snapshot.source.kind !== 'simulated');
    const { gateways, workers, keys, models, ...rest } = snapshot;
    const tables = json ?? JSON.stringify({ gateways, workers, keys, models });
    const derived = this.deriver.next(snapshot, t_ms);
    this.ahead_ms = ahead_ms;
    const entry = { snapshot: rest, t_ms, source, key, derived, gap, tables };
    this.entries.push(entry);
    this.unpacked = { entry, snapshot };
    this.keys.add(key);
    this.bytes += tables.length;
    this.trim();
    this.version += 1;
    return pushed;
  }

  /** Compares a snapshot with the last one. After a restart of the source, the numbers start at 1 in another replica ID. */
  private follows({ snapshot: last, source }: Entry, of: MeshSnapshot, key: string): Pushed {
    if (this.keys.has(key)) return 'repeated';
    if (of.seq <= last.seq) return viewerReplicaId(of) === source && of.t_ms <= last.t_ms ? 'repeated' : 'restarted';
    return of.t_ms < last.t_ms ? 'stepped' : 'added';
  }

  /** Replaces the content by that of another store. */
  adopt(other: Store): void {
    this.entries = other.entries;
    this.bytes = other.bytes;
    this.thinned = other.thinned;
    this.spared = other.spared;
    this.dropped = other.dropped;
    this.deriver = other.deriver;
    this.keys = other.keys;
    this.ahead_ms = other.ahead_ms;
    this.version += 1;
  }

  /** Returns the whole snapshot of an entry. Removed tables are empty. */
  unpack(entry: Entry): MeshSnapshot {
    if (!entry.tables) return { ...entry.snapshot, ...NO_TABLES };
    if (this.unpacked?.entry !== entry) this.unpacked = { entry, snapshot: { ...(JSON.parse(entry.tables) as Tables), ...entry.snapshot } };
    return this.unpacked.snapshot;
  }

  last(): Entry | undefined {
    return this.entries[this.entries.length - 1];
  }

  first(): Entry | undefined {
    return this.entries[0];
  }

  /** Returns the last entry at or before `t_ms`, or the first one; -1 if the store is empty. */
  at(t_ms: number): number {
    let [low, high] = [0, this.entries.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if ((this.entries[middle]?.t_ms ?? Infinity) <= t_ms) low = middle + 1;
      else high = middle;
    }
    return this.entries.length === 0 ? -1 : Math.max(0, low - 1);
  }

  /** Returns the range [first, end) of the entries of a period. */
  range(from_ms: number, to_ms: number): [number, number] {
    if (this.entries.length === 0) return [0, 0];
    return [Math.max(0, this.at(from_ms)), this.at(to_ms) + 1];
  }

  events(): { event: EventView; index: number }[] {
    return this.entries.flatMap(({ snapshot }, index) => snapshot.events.map((event) => ({ event, index })));
  }

  /** Start of the displayed time: that of the simulation, or the first snapshot. */
  origin_ms(): number {
    const first = this.first();
    return first && first.snapshot.source.kind !== 'simulated' ? first.t_ms : 0;
  }

  private trim(): void {
    while (this.entries.length > this.snapshotsMax) {
      const gone = this.entries.shift();
      this.bytes -= gone?.tables.length ?? 0;
      if (gone === this.spared[0]) this.spared.shift();
      if (gone) this.keys.delete(gone.key);
      this.thinned = Math.max(0, this.thinned - 1);
      this.dropped += 1;
    }
    while (this.bytes > this.bytesMax && this.thinned < this.entries.length - 1) {
      const entry = this.entries[this.thinned];
      this.thinned += 1;
      if (!entry) continue;
      const bytes = entry.tables.length;
      const last = this.spared[this.spared.length - 1];
      if (bytes * PERIOD_S > BYTES_MAX && (!last || entry.t_ms - last.t_ms >= SPARED_MS)) this.spared.push(entry);
      else this.thin(entry);
      while (this.spared.length * bytes > this.bytesMax * SPARED_SHARE) this.thin(this.spared.shift());
    }
  }

  private thin(entry: Entry | undefined): void {
    if (!entry) return;
    this.bytes -= entry.tables.length;
    entry.tables = '';
  }
}

/** Identifies the source: a gateway and its replica ID, or the seed of a simulation. */
function viewerReplicaId(snapshot: MeshSnapshot): string {
  return `${snapshot.source.viewer ?? ''} ${snapshot.source.seed ?? ''} ${snapshot.gateways.find(({ me }) => me)?.replica_id ?? ''}`;
}

/** Returns events about the sequence of snapshots. */
function ownEvents({ t_ms, source: { viewer } }: MeshSnapshot, restarted: boolean, back_ms: number): EventView[] {
  const events: EventView[] = [];
  if (restarted) events.push({ t_ms, gateway: viewer, kind: 'replica_id', level: 'warn', text: 'the source of the snapshots has restarted' });
  if (back_ms > 0) events.push({ t_ms, gateway: viewer, kind: 'clock', level: 'warn', text: `the clock of the viewer stepped back by ${back_ms / 1000} s; the displayed time continues` });
  return events;
}

/** Returns a message about the snapshots of a recording that were not stored. */
export function lost(snapshots: number, { entries, dropped }: Store): string {
  const twice = snapshots - entries.length - dropped;
  const texts: string[] = [];
  if (dropped > 0) texts.push(`The recording has more than ${entries.length} snapshots: its first ${dropped} are left out.`);
  if (twice > 0) texts.push(`Repeated snapshots are left out: ${twice}.`);
  return texts.join(' ');
}

/** Stores all snapshots of a recording. Returns the reason if this is not possible. */
export function hold(snapshots: MeshSnapshot[]): Store | string {
  const held = new Store();
  try {
    for (const snapshot of snapshots) held.push(snapshot);
  } catch (thrown) {
    return `snapshot ${held.entries.length + held.dropped + 1} cannot be processed (${reason(thrown)})`;
  }
  return held;
}
