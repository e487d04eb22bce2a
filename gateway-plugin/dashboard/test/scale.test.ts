// A large fleet: the grouped matrix, the search for workers, and 20 minutes in the store.
import { describe, expect, test } from 'vitest';

import { LINES_MAX, groupLines, lineName, worstPair } from '../src/lines';
import { displayOrder } from '../src/order';
import { alignToSnapshot, searchSnapshot } from '../src/search';
import type { MeshSnapshot } from '../src/snapshot';
import { BYTES_MAX, KEYFRAME_MS, Store } from '../src/store';
import { cell, coverage, gateway, model, results, snapshot, worker } from './made';

const ALL = Array.from({ length: 64 }, (_, at) => at);

function mesh(isLinked: (from: number, to: number) => boolean, group: (at: number) => number = () => 0): MeshSnapshot {
  return snapshot(
    1,
    0,
    ALL.map((at) =>
      gateway(`gw-${at}`, {
        group: group(at),
        links: ALL.map((to) => (to === at ? null : cell(isLinked(at, to), at === 9 && to === 7 ? 5 : 0))),
      }),
    ),
  );
}

const linesOf = (of: MeshSnapshot): number[][] => groupLines(of, displayOrder(of.gateways));
const names = (of: MeshSnapshot): string[] => linesOf(of).map((line) => lineName(of, line));

describe('the matrix of 64 gateways', () => {
  test('has one line for healthy gateways, and one for each side of a partition', () => {
    expect(names(mesh(() => true))).toEqual(['gw-0 +63']);
    expect(
      names(
        mesh(
          (from, to) => from < 40 === to < 40,
          (at) => Number(at >= 40),
        ),
      ),
    ).toEqual(['gw-0 +39', 'gw-40 +23']);
  });

  test('shows both gateways of a cut pair, and the worst link of a cell', () => {
    const cut = mesh((from, to) => from * to !== 7 * 61);
    expect(names(cut)).toEqual(['gw-0 +61', 'gw-7', 'gw-61']);
    const [rest = [], seven = []] = linesOf(cut);
    expect([worstPair(cut, rest, seven), worstPair(cut, rest, rest)]).toEqual([
      [9, 7],
      [0, 0],
    ]);
  });

  test('is bounded and hides no broken link if all gateways differ', () => {
    const separated = mesh(
      () => false,
      (at) => at,
    );
    const lines = linesOf(separated);
    expect([lines.length, lines.flat().length]).toEqual([LINES_MAX, 64]);
    const last = lines[LINES_MAX - 1] ?? [];
    expect(new Set(worstPair(separated, last, last)).size).toBe(2);
  });
});

describe('the search', () => {
  const of = {
    ...snapshot(
      1,
      0,
      [gateway('a'), gateway('b')],
      [worker('w10', [], { state: 'asleep' }), worker('w1', [], { url: 'http://Host:1' })],
    ),
    workers_hidden: 7,
  };

  test('finds IDs, addresses and states, and counts the workers that a snapshot lacks', () => {
    const ids = (text: string): string[] => searchSnapshot(of, text).workers.map(({ id }) => id);
    expect([ids('w1'), ids('host'), ids('ASLEEP'), ids('x')]).toEqual([['w1', 'w10'], ['w1'], ['w10'], []]);
    expect(searchSnapshot(of, 'x').unsearched).toBe(7);
  });

  test('assigns the coverage in a response by the names of the gateways', () => {
    expect(
      alignToSnapshot({ gateways: ['b'], workers: [worker('w', [coverage()])], matches: 1 }, of).workers[0]?.coverage,
    ).toEqual([null, coverage()]);
  });
});

describe('the store', () => {
  const storedBytes = ({ entries }: Store): number => entries.reduce((sum, { tables }) => sum + tables.length, 0);

  test('has no gap where the gateway has thinned its history', () => {
    const store = new Store();
    for (const of of [snapshot(1, 0), { ...snapshot(21, 20_000), merged: 19 }, snapshot(41, 40_000)]) store.push(of);
    expect(store.entries.map(({ gap }) => gap)).toEqual([false, false, true]);
  });

  test('bounds the results of an hour, and keeps the data of the charts', () => {
    const store = new Store();
    const tenants = ALL.map((at) => ({ name: `k${at}`, model: 'm', results: results() }));
    const workers = ALL.map((at) => worker(`w${at}`, [], { results: results() }));
    const models = ALL.slice(32).map(() => model({ queue: { gateways: 2, for_kv_cache: 0, overdue: 0, engines: 1 } }));
    for (let second = 1; second <= 3700; second += 1)
      store.push({ ...snapshot(second, second * 1000), tenants, workers, models });
    expect(storedBytes(store)).toBeLessThanOrEqual(BYTES_MAX);
    expect(store.entries.find(({ tables }) => !tables)?.derived.queue).toEqual({ gateways: 64, engines: 32 });
  });

  test('keeps tables over 20 minutes of a large fleet', () => {
    const store = new Store();
    const halfMegabyte = [worker('w', [], { url: 'x'.repeat(500_000) })];
    for (let second = 1; second <= 1500; second += 1) store.push(snapshot(second, second * 1000, [], halfMegabyte));
    const whole = store.entries.filter(({ tables }) => tables);
    expect(storedBytes(store)).toBeLessThanOrEqual(BYTES_MAX);
    expect(whole[0]?.t_ms).toBeLessThanOrEqual(300_000);
    expect(Math.max(...whole.slice(1).map(({ t_ms }, at) => t_ms - (whole[at]?.t_ms ?? 0)))).toBe(KEYFRAME_MS);
  }, 60_000);
});
