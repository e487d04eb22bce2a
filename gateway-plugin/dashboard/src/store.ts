// Keeps up to an hour of snapshots, in order of arrival.
//
// Entries are placed on a monotonic timeline. It matches the snapshot timestamps until the gateway's clock is set back,
// and runs ahead of them by that amount from then on.
//
// A snapshot's "tables" (its gateways, workers, tenants and models) are kept as JSON text. As millions of objects, they
// would cost the garbage collector up to a tenth of a CPU core. To bound memory in a large mesh, older snapshots lose
// their tables, except for periodic "keyframes". The derived values that the charts need are always kept.
import { errorMessage } from './connection';
import { Deriver, type Derived } from './derive';
import type { EventView, MeshSnapshot } from './snapshot';

const SNAPSHOTS_MAX = 3600;
/** The size limit for all tables together. In a large fleet, one snapshot's tables take about 0.5 MB. */
export const BYTES_MAX = 120_000_000;
/** How far back tables should be available. Keyframes are used only if this many snapshots would not fit. */
const PERIOD_S = 1200;
/** The interval between keyframes. */
export const KEYFRAME_MS = 10_000;
/** The fraction of the size limit that keyframes may use. */
const KEYFRAME_FRACTION = 0.6;
/** A longer pause between live snapshots is drawn as a gap. */
const GAP_MS = 3500;

type Tables = Pick<MeshSnapshot, 'gateways' | 'workers' | 'tenants' | 'models'>;
const NO_TABLES: Tables = { gateways: [], workers: [], tenants: [], models: [] };

/** A snapshot, and the text that it was parsed from. */
export interface Received {
  snapshot: MeshSnapshot;
  json: string;
}

export interface Entry {
  /** The snapshot without its tables. `Store.unpack` restores them. */
  snapshot: Omit<MeshSnapshot, keyof Tables>;
  /** The position on the monotonic timeline. */
  t_ms: number;
  source: string;
  /** Identifies the snapshot and its source, for deduplication. */
  key: string;
  derived: Derived;
  /** Whether snapshots are missing before this one. */
  gap: boolean;
  /** The tables as JSON, or an empty string if they were dropped. */
  tables: string;
}

/** How a snapshot relates to the previous one. `stepped` means that the source's clock was set back. */
export type PushResult = 'added' | 'repeated' | 'restarted' | 'stepped';

export class Store {
  entries: Entry[] = [];
  /** Increases on every change, so that callers can tell when to redraw. */
  version = 0;
  /** How many old snapshots have been evicted. */
  dropped = 0;
  private bytes = 0;
  /** Caches the most recently unpacked snapshot. */
  private unpacked: { entry: Entry; snapshot: MeshSnapshot } | null = null;
  /** How many of the oldest entries have either lost their tables or become keyframes. */
  private thinnedCount = 0;
  /** The thinned entries that kept their tables, oldest first. */
  private keyframes: Entry[] = [];
  private deriver = new Deriver();
  private keys = new Set<string>();
  /** How far the timeline runs ahead of the source's clock. */
  private ahead_ms = 0;

  constructor(
    private readonly snapshotsMax = SNAPSHOTS_MAX,
    private readonly bytesMax = BYTES_MAX,
  ) {}

  /** Appends a snapshot, unless it is a duplicate. Passing its original `json` avoids serializing the tables again. */
  push(received: MeshSnapshot, json?: string): PushResult {
    const previous = this.last();
    const source = sourceId(received);
    const key = keyOf(received);
    const result = previous ? this.classify(previous, received, key) : 'added';
    if (result === 'repeated') return result;

    // If the source's clock went backwards, continue the timeline just after the previous entry.
    const back_ms = previous ? Math.max(0, previous.snapshot.t_ms - received.t_ms) : 0;
    const ahead_ms = previous && back_ms > 0 ? previous.t_ms + 1 - received.t_ms : this.ahead_ms;
    const t_ms = received.t_ms + ahead_ms;

    const notices = streamEvents(received, result === 'restarted', back_ms);
    const snapshot = notices.length > 0 ? { ...received, events: [...notices, ...received.events] } : received;

    // Long intervals are normal in a simulation, and where the gateway merged snapshots to downsample its history.
    const isLate = previous !== undefined && t_ms - previous.t_ms > GAP_MS * (1 + (received.merged ?? 0));
    const gap = result === 'restarted' || (isLate && snapshot.source.kind !== 'simulated');

    const { gateways, workers, tenants, models, ...withoutTables } = snapshot;
    const tables = json ?? JSON.stringify({ gateways, workers, tenants, models });
    const derived = this.deriver.next(snapshot);
    const entry = { snapshot: withoutTables, t_ms, source, key, derived, gap, tables };

    this.ahead_ms = ahead_ms;
    this.entries.push(entry);
    this.unpacked = { entry, snapshot };
    this.keys.add(key);
    this.bytes += tables.length;
    this.version += 1;

    this.evictOldest();
    this.thinTables();
    return result;
  }

  /** Replaces the entry for `first` and all later ones with `snapshots`. Does nothing if there is no such entry. */
  replaceFrom(first: MeshSnapshot, snapshots: Received[]): void {
    const firstKey = keyOf(first);
    const index = this.entries.findLastIndex(({ key }) => key === firstKey);
    if (index < 0) return;

    const removed = new Set(this.entries.splice(index));
    for (const { tables, key } of removed) {
      this.bytes -= tables.length;
      this.keys.delete(key);
    }
    this.keyframes = this.keyframes.filter((entry) => !removed.has(entry));
    this.thinnedCount = Math.min(this.thinnedCount, index);

    // Return to the state after the last remaining entry.
    const last = this.last();
    this.ahead_ms = last ? last.t_ms - last.snapshot.t_ms : 0;
    this.deriver = new Deriver();
    if (last) this.deriver.next(this.unpack(last));

    for (const { snapshot, json } of snapshots) this.push(snapshot, json);
  }

  /** Returns whether some entry describes the moment `t_ms`, which is not so before, after or in a gap. */
  covers(t_ms: number): boolean {
    const index = this.indexAt(t_ms);
    const entry = this.entries[index];
    if (!entry) return false;

    const isFollowed = this.entries[index + 1]?.gap === false;
    return Math.abs(t_ms - entry.t_ms) <= GAP_MS || (isFollowed && t_ms > entry.t_ms);
  }

  /** Determines how a snapshot relates to the previous entry. Sequence numbers start over when the source restarts. */
  private classify(previous: Entry, next: MeshSnapshot, key: string): PushResult {
    if (this.keys.has(key)) return 'repeated';

    if (next.seq <= previous.snapshot.seq) {
      const isReplay = sourceId(next) === previous.source && next.t_ms <= previous.snapshot.t_ms;
      return isReplay ? 'repeated' : 'restarted';
    }
    return next.t_ms < previous.snapshot.t_ms ? 'stepped' : 'added';
  }

  /** Replaces this store's contents with another's. */
  adopt(other: Store): void {
    this.entries = other.entries;
    this.bytes = other.bytes;
    this.thinnedCount = other.thinnedCount;
    this.keyframes = other.keyframes;
    this.dropped = other.dropped;
    this.deriver = other.deriver;
    this.keys = other.keys;
    this.ahead_ms = other.ahead_ms;
    this.version += 1;
  }

  /** Returns an entry's full snapshot. Its tables are empty if they were dropped. */
  unpack(entry: Entry): MeshSnapshot {
    if (!entry.tables) return { ...entry.snapshot, ...NO_TABLES };
    if (this.unpacked?.entry !== entry)
      this.unpacked = { entry, snapshot: { ...(JSON.parse(entry.tables) as Tables), ...entry.snapshot } };
    return this.unpacked.snapshot;
  }

  last(): Entry | undefined {
    return this.entries[this.entries.length - 1];
  }

  first(): Entry | undefined {
    return this.entries[0];
  }

  /**
   * Finds the last entry at or before `t_ms` by binary search. Returns 0 if all are later, and -1 if there are none.
   */
  indexAt(t_ms: number): number {
    let low = 0;
    let high = this.entries.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if ((this.entries[middle]?.t_ms ?? Infinity) <= t_ms) low = middle + 1;
      else high = middle;
    }
    return this.entries.length === 0 ? -1 : Math.max(0, low - 1);
  }

  /** Returns the index range [first, end) of the entries that cover a time range. */
  range(from_ms: number, to_ms: number): [number, number] {
    if (this.entries.length === 0) return [0, 0];
    return [this.indexAt(from_ms), this.indexAt(to_ms) + 1];
  }

  /** Returns the entries that cover a time range. */
  entriesBetween(from_ms: number, to_ms: number): Entry[] {
    return this.entries.slice(...this.range(from_ms, to_ms));
  }

  /** Returns the entries that cover a time range, plus the next one so that a chart reaches its right edge. */
  entriesToDraw(from_ms: number, to_ms: number): Entry[] {
    const [first, end] = this.range(from_ms, to_ms);
    return this.entries.slice(first, end + 1);
  }

  events(): { event: EventView; index: number }[] {
    return this.entries.flatMap(({ snapshot }, index) => snapshot.events.map((event) => ({ event, index })));
  }

  /** Returns the zero point for relative times: the start of the simulation, or else the first snapshot. */
  origin_ms(): number {
    const first = this.first();
    return first && first.snapshot.source.kind !== 'simulated' ? first.t_ms : 0;
  }

  /** Enforces the limit on the number of entries. */
  private evictOldest(): void {
    const excess = Math.max(0, this.entries.length - this.snapshotsMax);
    for (const evicted of this.entries.splice(0, excess)) {
      this.bytes -= evicted.tables.length;
      this.keys.delete(evicted.key);
      if (evicted === this.keyframes[0]) this.keyframes.shift();
    }
    this.thinnedCount = Math.max(0, this.thinnedCount - excess);
    this.dropped += excess;
  }

  /** Enforces the size limit by dropping tables, oldest first. Keyframes and the newest entry keep theirs. */
  private thinTables(): void {
    while (this.bytes > this.bytesMax && this.thinnedCount < this.entries.length - 1) {
      const entry = this.entries[this.thinnedCount];
      this.thinnedCount += 1;
      if (!entry) continue;

      const bytes = entry.tables.length;
      const lastKeyframe = this.keyframes.at(-1);
      const needsKeyframes = bytes * PERIOD_S > BYTES_MAX;
      const isKeyframeDue = !lastKeyframe || entry.t_ms - lastKeyframe.t_ms >= KEYFRAME_MS;
      if (needsKeyframes && isKeyframeDue) this.keyframes.push(entry);
      else this.dropTables(entry);

      // Keyframes have a budget too. Their total size is estimated from this entry's.
      while (this.keyframes.length * bytes > this.bytesMax * KEYFRAME_FRACTION) this.dropTables(this.keyframes.shift());
    }
  }

  private dropTables(entry: Entry | undefined): void {
    if (!entry) return;
    this.bytes -= entry.tables.length;
    entry.tables = '';
  }
}

function keyOf(snapshot: MeshSnapshot): string {
  return `${snapshot.seq} ${snapshot.t_ms} ${sourceId(snapshot)}`;
}

/** Identifies one run of a source: a gateway with its replica ID, or a simulation's seed. */
export function sourceId(snapshot: MeshSnapshot): string {
  return `${snapshot.source.viewer ?? ''} ${snapshot.source.seed ?? ''} ${snapshot.gateways.find(({ me }) => me)?.replica_id ?? ''}`;
}

/** Creates log events for a source that restarted, or whose clock was set back by `back_ms`. */
function streamEvents({ t_ms, source: { viewer } }: MeshSnapshot, restarted: boolean, back_ms: number): EventView[] {
  const events: EventView[] = [];
  if (restarted)
    events.push({ t_ms, gateway: viewer, kind: 'replica_id', level: 'warn', text: 'the snapshot source restarted' });
  if (back_ms > 0)
    events.push({
      t_ms,
      gateway: viewer,
      kind: 'clock',
      level: 'warn',
      text: `the gateway clock stepped back by ${back_ms / 1000} s; the displayed time continues`,
    });
  return events;
}

/** Says how many of a recording's snapshots were left out, and why. Returns an empty string if none were. */
export function describeSkipped(snapshots: number, { entries, dropped }: Store): string {
  const duplicates = snapshots - entries.length - dropped;
  const texts: string[] = [];
  if (dropped > 0)
    texts.push(`The recording has more than ${entries.length} snapshots: its first ${dropped} are left out.`);
  if (duplicates > 0) texts.push(`Repeated snapshots are left out: ${duplicates}.`);
  return texts.join(' ');
}

/** Loads a recording into a new store. Returns an error message if a snapshot cannot be processed. */
export function storeRecording(snapshots: MeshSnapshot[]): Store | string {
  const store = new Store();
  try {
    for (const snapshot of snapshots) store.push(snapshot);
  } catch (thrown) {
    return `snapshot ${store.entries.length + store.dropped + 1} cannot be processed (${errorMessage(thrown)})`;
  }
  return store;
}
