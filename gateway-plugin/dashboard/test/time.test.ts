import { describe, expect, it } from 'vitest';

import { Cursor, TimeWindow } from '../src/cursor';
import { timePoints } from '../src/series';
import { Store } from '../src/store';
import { event, snapshot, gateway, worker, coverage } from './made';

function held(times: number[], at: (time: number) => Parameters<typeof snapshot>[4] = () => ({})): Store {
  const store = new Store();
  times.forEach((time, place) => store.push(snapshot(place + 1, time, undefined, undefined, at(time))));
  return store;
}

describe('the store', () => {
  it('drops the oldest', () => {
    const store = new Store(3);
    [1, 2, 3, 4, 5].forEach((seq) => store.push(snapshot(seq, seq * 1000)));
    expect(store.entries.map(({ snapshot: { seq } }) => seq)).toEqual([3, 4, 5]);
    expect(store.dropped).toBe(2);
  });
  it('ignores repeated snapshots and detects a restart of the source', () => {
    const store = held([1000, 2000]);
    expect(store.push(snapshot(2, 2000))).toBe('repeated');
    expect(store.push(snapshot(1, 1000))).toBe('repeated');
    expect(store.push(snapshot(1, 9000))).toBe('restarted');
    expect(store.last()?.gap).toBe(true);
    expect(store.entries).toHaveLength(3);
  });
  it('keeps all snapshots if the clock of the viewer is set back', () => {
    const store = held(Array.from({ length: 100 }, (_, at) => 50_000 + at * 1000));
    expect(store.push(snapshot(101, 90_000, undefined, undefined, { events: [event('x')] }))).toBe('stepped');
    expect(store.push(snapshot(102, 91_000))).toBe('added');
    expect(store.entries.map(({ snapshot: { seq } }) => seq)).toEqual(Array.from({ length: 102 }, (_, at) => at + 1));
    expect(store.entries.slice(-3).map(({ t_ms }) => t_ms)).toEqual([149_000, 149_001, 150_001]);
    expect(store.entries.slice(-3).map(({ snapshot: { t_ms } }) => t_ms)).toEqual([149_000, 90_000, 91_000]);
    expect(store.events().map(({ event: { kind, text }, index }) => [kind, text, index])).toEqual([
      ['clock', 'the gateway clock stepped back by 59 s; the displayed time continues', 100],
      ['other', 'x', 100],
    ]);
    expect([store.indexAt(149_000), store.indexAt(149_001), store.indexAt(150_500)]).toEqual([99, 100, 101]);
    expect(store.push(snapshot(102, 91_000))).toBe('repeated');
    const cursor = new Cursor(store);
    cursor.home();
    for (let at = 0; at < 101; at += 1) cursor.step(1);
    expect(cursor.index()).toBe(101);
  });
  it('has increasing displayed times', () => {
    const store = held([5000, 3000, 4000, 1000, 8000, 2000]);
    const shown = store.entries.map(({ t_ms }) => t_ms);
    expect(shown).toEqual([...shown].sort((a, b) => a - b));
    expect(store.events()).toHaveLength(3);
  });
  it('keeps all snapshots if the viewer restarts', () => {
    const of = (seq: number, t_ms: number, replica_id: string) =>
      snapshot(seq, t_ms, [gateway('a', { me: true, replica_id })]);
    const store = new Store();
    [1, 2, 3].forEach((seq) => store.push(of(seq, 10_000 + seq * 1000, 'x')));
    expect([store.push(of(1, 2000, 'y')), store.push(of(2, 3000, 'y'))]).toEqual(['restarted', 'added']);
    expect(store.entries.map(({ snapshot: { seq }, t_ms, gap }) => [seq, t_ms, gap])).toEqual([
      [1, 11_000, false],
      [2, 12_000, false],
      [3, 13_000, false],
      [1, 13_001, true],
      [2, 14_001, false],
    ]);
    expect(store.events().map(({ event: { kind } }) => kind)).toEqual(['replica_id', 'clock']);
    // Repeated snapshots of any replica ID are ignored. A new replica ID of the same process is not a restart.
    expect([store.push(of(3, 13_000, 'x')), store.push(of(2, 3000, 'y')), store.push(of(3, 4000, 'z'))]).toEqual([
      'repeated',
      'repeated',
      'added',
    ]);
  });
  it('continues the time axis after a step of the clock', () => {
    const store = held([60_000, 20_000, 21_000]);
    expect(timePoints(store, 0, 99_000).map(({ t_ms }) => t_ms)).toEqual([60_000, 60_001, 61_001]);
  });
  it('can be replaced', () => {
    const [store, other] = [held([1000, 2000, 3000]), held([500, 100])];
    const version = store.version;
    store.adopt(other);
    expect(store.entries.map(({ t_ms }) => t_ms)).toEqual([500, 501]);
    expect(store.version).toBeGreaterThan(version);
    expect([store.push(snapshot(2, 100)), store.push(snapshot(3, 200))]).toEqual(['repeated', 'added']);
    expect(store.last()?.t_ms).toBe(601);
  });
  it('marks gaps', () => {
    const store = held([1000, 2000, 9000]);
    expect(store.entries.map(({ gap }) => gap)).toEqual([false, false, true]);
    expect(held([0, 9000], () => ({ kind: 'simulated' })).entries[1]?.gap).toBe(false);
  });
  it('finds the last entry at or before a time', () => {
    const store = held([1000, 2000, 3000]);
    expect([500, 1000, 2999, 3000, 9000].map((t) => store.indexAt(t))).toEqual([0, 0, 1, 2, 2]);
    expect(new Store().indexAt(5)).toBe(-1);
  });
  it('removes old tables of large meshes, but not the conditions', () => {
    const store = new Store(100, 4500);
    const gateways = () => [
      gateway('a', { links: [null, [true, 1, 5, 1, 1, 1, 0, true]] }),
      gateway('b', { links: [null, null] }),
    ];
    for (let seq = 1; seq <= 5; seq += 1)
      store.push(snapshot(seq, seq * 1000, gateways(), [worker('w', [coverage(), coverage()])]));
    expect(store.entries.map(({ tables }) => !tables)).toEqual([true, true, false, false, false]);
    expect(store.entries[0]?.derived.health.get('a')?.condition).toBe('in_sync');
    expect(store.entries.map((entry) => store.unpack(entry).workers.length)).toEqual([0, 0, 1, 1, 1]);
  });
});

describe('the cursor', () => {
  it('follows the last snapshot unless it is moved', () => {
    const store = held([1000, 2000, 3000]);
    const cursor = new Cursor(store);
    expect(cursor.index()).toBe(2);
    cursor.step(-1);
    expect([cursor.live, cursor.index()]).toEqual([false, 1]);
    store.push(snapshot(4, 4000));
    expect(cursor.index()).toBe(1);
    cursor.follow();
    expect(cursor.index()).toBe(3);
  });
  it('stays within the stored snapshots', () => {
    const cursor = new Cursor(held([1000, 2000]));
    cursor.step(-9);
    expect(cursor.t_ms()).toBe(1000);
    cursor.step(9);
    expect(cursor.t_ms()).toBe(2000);
    cursor.seek(99_999);
    expect(cursor.t_ms()).toBe(2000);
  });
  it('steps from event to event', () => {
    const cursor = new Cursor(
      held([0, 1000, 2000, 3000, 4000], (time) => (time === 1000 || time === 3000 ? { events: [event('x')] } : {})),
    );
    cursor.home();
    cursor.stepEvent(1);
    expect(cursor.t_ms()).toBe(1000);
    cursor.stepEvent(1);
    expect(cursor.t_ms()).toBe(3000);
    cursor.stepEvent(1);
    expect(cursor.t_ms()).toBe(3000);
    cursor.stepEvent(-1);
    expect(cursor.t_ms()).toBe(1000);
  });
  it('plays at its speed, stops at the end of a recording, and joins a live stream', () => {
    const cursor = new Cursor(held([0, 1000, 2000, 3000]));
    cursor.home();
    cursor.play();
    cursor.speed = 4;
    cursor.tick(250, false);
    expect(cursor.t_ms()).toBe(1000);
    cursor.tick(900, false);
    expect([cursor.playing, cursor.live, cursor.t_ms()]).toEqual([false, false, 3000]);
    cursor.home();
    cursor.play();
    cursor.tick(9000, true);
    expect([cursor.playing, cursor.live]).toEqual([false, true]);
  });
  it('plays from the start if it is at the end', () => {
    const cursor = new Cursor(held([0, 1000]));
    cursor.end(false);
    cursor.play();
    expect(cursor.t_ms()).toBe(0);
  });
});

describe('the window', () => {
  const long = (): Store => held(Array.from({ length: 600 }, (_, at) => at * 1000));
  it('ends with the last snapshot if the cursor follows it', () => {
    const [store, window] = [long(), new TimeWindow()];
    window.span_ms = 60_000;
    window.update(store, new Cursor(store));
    expect([window.from_ms, window.to_ms]).toEqual([539_000, 599_000]);
  });
  it('moves only if the cursor leaves it', () => {
    const [store, window] = [long(), new TimeWindow()];
    const cursor = new Cursor(store);
    window.span_ms = 60_000;
    window.update(store, cursor);
    cursor.seek(570_000);
    store.push(snapshot(601, 600_000));
    window.update(store, cursor);
    expect(window.to_ms).toBe(599_000);
    cursor.seek(100_000);
    window.update(store, cursor);
    expect([window.from_ms, window.to_ms]).toEqual([70_000, 130_000]);
  });
  it('is filled by a short recording', () => {
    const [store, window] = [held([0, 40_000]), new TimeWindow()];
    window.span_ms = 600_000;
    window.update(store, new Cursor(store));
    expect([window.from_ms, window.to_ms]).toEqual([0, 40_000]);
  });
});

describe('lines', () => {
  it('are interrupted by gaps', () => {
    const list = timePoints(held([1000, 2000, 9000]), 0, 10_000);
    expect(list.map(({ entry }) => entry !== null)).toEqual([true, true, false, true]);
  });
});
