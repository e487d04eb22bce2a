// A large fleet: the search for workers and 20 minutes in the store.
import { describe, expect, test } from 'vitest';

import { alignToSnapshot, searchSnapshot } from '../src/search';
import { BYTES_MAX, KEYFRAME_MS, Store } from '../src/store';
import { coverage, gateway, model, results, snapshot, worker } from './made';

const ALL = Array.from({ length: 64 }, (_, at) => at);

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
