import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest';

import { LiveSource, type HistoryState } from '../src/live';
import type { MeshSnapshot } from '../src/snapshot';
import { Store } from '../src/store';
import { snapshot } from './made';

/** A gateway with 100 stored snapshots, and a page that follows it. */
class Rig {
  stored: MeshSnapshot[] = [];
  /** The time that the download of a history takes. */
  history_ms = 0;
  historyStatus = 200;
  isDown = false;
  readonly store = new Store();
  readonly shown: number[] = [];
  readonly problems: string[] = [];
  state: HistoryState | null = null;
  readonly source = new LiveSource({
    present: ({ snapshot: present, json }) => {
      this.store.push(present, json);
      this.shown.push(present.seq);
    },
    missed: (first, merged) => {
      this.store.replaceFrom(first, merged);
      this.shown.push(this.store.last()?.snapshot.seq ?? 0);
    },
    history: (state) => (this.state = state),
    dropped: (why) => this.problems.push(why),
    broken: (why) => this.problems.push(why),
  });
  private now_ms = 0;

  constructor() {
    this.add(100);
    vi.stubGlobal('fetch', (path: string) => this.respond(path));
  }

  add(count: number): void {
    for (let added = 0; added < count; added += 1)
      this.stored.push(snapshot(this.stored.length + 1, (this.now_ms += 1000)));
  }

  async run(seconds: number, perSecond = 1): Promise<void> {
    for (let second = 0; second < seconds; second += 1) {
      this.add(perSecond);
      await vi.advanceTimersByTimeAsync(1000);
    }
  }

  seqs(): number[] {
    return this.store.entries.map((entry) => entry.snapshot.seq);
  }

  private async respond(path: string): Promise<Response> {
    if (this.isDown) throw new Error('down');
    const after = Number(path.split('=')[1]);
    const last = this.stored.at(-1);
    if (path.startsWith('api/snapshot'))
      return last?.seq === after ? new Response(null, { status: 204 }) : Response.json(last);

    const lines = this.stored.filter(({ seq }) => seq > after).map((stored) => JSON.stringify(stored));
    await new Promise((resolve) => setTimeout(resolve, this.history_ms));
    return new Response(lines.join('\n'), { status: this.historyStatus });
  }
}

const upTo = (last: number): number[] => Array.from({ length: last }, (_, index) => index + 1);

describe('a live source', () => {
  let rig: Rig;
  beforeEach(() => {
    vi.useFakeTimers();
    rig = new Rig();
  });
  afterEach(() => {
    rig.source.stop();
    vi.useRealTimers();
    vi.unstubAllGlobals();
  });

  it('shows the present first, never goes back, and ends up with every snapshot', async () => {
    rig.history_ms = 4500;
    void rig.source.run();
    await rig.run(3, 3);
    expect(rig.shown).toEqual([100, 103, 106, 109]);
    expect(rig.state).toBe('loading');

    await rig.run(12);
    expect(rig.shown).toEqual(rig.shown.toSorted((one, other) => one - other));
    expect(rig.seqs()).toEqual(upTo(121));
    expect(rig.store.entries.some(({ gap }) => gap)).toBe(false);
    expect(rig.state).toBe('complete');
  });

  it('fills in the time of a disconnection, and of a restart', async () => {
    void rig.source.run();
    await rig.run(2);
    rig.isDown = true;
    await rig.run(20);
    rig.isDown = false;
    await rig.run(5);
    expect(rig.problems).toContain('no response');
    expect(rig.seqs()).toEqual(upTo(127));

    rig.stored = [];
    rig.add(4);
    await rig.run(3);
    expect(rig.seqs()).toEqual([...upTo(127), ...upTo(7)]);
    expect(rig.store.events().filter(({ event }) => event.text.includes('restarted'))).toHaveLength(1);
  });

  it('says that the history is incomplete if it cannot be loaded', async () => {
    rig.historyStatus = 500;
    void rig.source.run();
    await rig.run(5);
    expect([rig.state, rig.seqs()[0], rig.seqs().at(-1)]).toEqual(['incomplete', 100, 105]);
  });

  it('stays with its gateway behind a load balancer, and ignores a snapshot that it already has', async () => {
    void rig.source.run();
    await rig.run(1, 0);
    const own = rig.stored;
    const other = own.slice(0, 50).map((one) => ({ ...one, source: { ...one.source, viewer: 'other' } }));

    rig.stored = other;
    await rig.run(1, 0);
    vi.stubGlobal('fetch', () => Promise.resolve(Response.json(own.at(-1))));
    await rig.run(2, 0);
    expect([rig.shown, rig.state]).toEqual([[100, 100], 'complete']);
  });

  it('reports and ignores an invalid snapshot', async () => {
    rig.stored.push({ ...snapshot(101, 0), gateways: [null] } as unknown as MeshSnapshot);
    void rig.source.run();
    await rig.run(1, 0);
    expect(rig.problems[0]).toBe('invalid mesh snapshot: gateways[0] is not an object');
    expect(rig.shown).toEqual([]);
  });
});
