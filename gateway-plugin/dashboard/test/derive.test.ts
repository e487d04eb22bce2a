import { describe, expect, it } from 'vitest';

import { Deriver, imbalance, watermarkMismatches, counterIncrease, bucketIncreases } from '../src/derive';
import type { RoutingView } from '../src/snapshot';
import { coverage, snapshot, gateway, worker } from './made';

describe('counters', () => {
  it('grow by their difference within a replica ID', () => {
    expect(counterIncrease(10, 14, true)).toBe(4);
    expect(counterIncrease(10, 10, true)).toBe(0);
  });
  it('restart at 0 in another replica ID', () => {
    expect(counterIncrease(10, 3, true)).toBe(3);
    expect(counterIncrease(10, 14, false)).toBe(14);
  });
  it('of buckets restart together', () => {
    expect(bucketIncreases([1, 5, 0], [2, 5, 3], true)).toEqual([1, 0, 3]);
    expect(bucketIncreases([1, 5, 0], [9, 4, 0], true)).toEqual([9, 4, 0]);
    expect(bucketIncreases([1, 5], [2, 6], false)).toEqual([2, 6]);
  });
});

const bytes = (
  push: number,
): {
  push: { frames: number; bytes: number };
  control: { frames: number; bytes: number };
  repair: { frames: number; bytes: number };
} => ({
  push: { frames: push / 10, bytes: push },
  control: { frames: 0, bytes: 0 },
  repair: { frames: 0, bytes: 0 },
});

describe('rates', () => {
  it('refer to the time between reports', () => {
    const deriver = new Deriver();
    deriver.next(snapshot(1, 1000, [gateway('a', { age_ms: 0, traffic: bytes(1000) })]));
    const got = deriver.next(snapshot(2, 3000, [gateway('a', { age_ms: 0, traffic: bytes(5000) })]));
    expect(got.traffic?.push).toEqual({ bytes: 2000, frames: 200 });
  });
  it('do not change without a new report', () => {
    const deriver = new Deriver();
    deriver.next(snapshot(1, 1000, [gateway('a', { age_ms: 0, traffic: bytes(1000) })]));
    deriver.next(snapshot(2, 2000, [gateway('a', { age_ms: 0, traffic: bytes(2000) })]));
    const same = deriver.next(snapshot(3, 2250, [gateway('a', { age_ms: 250, traffic: bytes(2000) })]));
    expect(same.traffic?.push.bytes).toBe(1000);
    const next = deriver.next(snapshot(4, 3000, [gateway('a', { age_ms: 0, traffic: bytes(2500) })]));
    expect(next.traffic?.push.bytes).toBe(750);
  });
  it('do not jump if a snapshot repeats the counters of the previous one', () => {
    const deriver = new Deriver();
    const rates = Array.from({ length: 40 }, (_, second) => {
      const counted = second % 3 === 1 ? second - 1 : second;
      return deriver.next(snapshot(second + 1, second * 1000, [gateway('a', { traffic: bytes(counted * 1000) })]))
        .traffic?.push.bytes;
    });
    expect(new Set(rates.slice(2))).toEqual(new Set([1000]));
  });
  it('fall to 0 if nothing is sent any more', () => {
    const deriver = new Deriver();
    const rates = Array.from({ length: 30 }, (_, second) =>
      deriver.next(snapshot(second + 1, second * 1000, [gateway('a', { traffic: bytes(Math.min(second, 5) * 1000) })])),
    );
    expect(rates.at(-1)?.traffic?.push.bytes).toBe(0);
  });
  it('of a restarted gateway start at 0', () => {
    const deriver = new Deriver();
    deriver.next(snapshot(1, 1000, [gateway('a', { age_ms: 0, replica_id: 'x', traffic: bytes(90_000) })]));
    const got = deriver.next(snapshot(2, 2000, [gateway('a', { age_ms: 0, replica_id: 'y', traffic: bytes(300) })]));
    expect(got.traffic?.push.bytes).toBe(300);
  });
  it('do not include earlier traffic', () => {
    const got = new Deriver().next(
      snapshot(1, 1000, [gateway('a', { age_ms: 0, traffic: bytes(90_000), propagation: [5, 5] })]),
    );
    expect(got.traffic).toBeNull();
    expect(got.propagation).toBeNull();
  });
  it('continue after a gap in the reports', () => {
    const deriver = new Deriver();
    deriver.next(snapshot(1, 1000, [gateway('a', { age_ms: 0, propagation: [5, 0] })]));
    deriver.next(snapshot(2, 2000, [gateway('a', { age_ms: null, propagation: null })]));
    expect(deriver.next(snapshot(3, 3000, [gateway('a', { age_ms: 0, propagation: [7, 4] })])).propagation).toEqual([
      2, 4,
    ]);
  });
});

describe('router effect', () => {
  const effect = (measured: number, hit: number, more: Record<string, number> = {}): RoutingView => ({
    measured,
    prompt_tokens: measured * 100,
    predicted_tokens: measured * 60,
    cached_tokens: measured * 50,
    in_flight: 2,
    outcomes: { hit, ...more },
  });
  const increases = (...steps: [replica_id: string, RoutingView][]): (RoutingView | null)[] => {
    const deriver = new Deriver();
    return steps.map(
      ([replica_id, of], at) =>
        deriver.next(snapshot(at + 1, (at + 1) * 1000, [gateway('a', { replica_id, routing: of })])).routing,
    );
  };
  it('continues in a new replica ID of the process', () => {
    const [, second, third] = increases(
      ['x', effect(1000, 700)],
      ['y', effect(1004, 703, { miss: 1 })],
      ['z', effect(1004, 703, { miss: 1 })],
    );
    expect(second).toEqual(effect(4, 3, { miss: 1 }));
    expect(third).toEqual({ ...effect(0, 0, { miss: 0 }), in_flight: 2 });
  });
  it('restarts if any counter decreases', () => {
    expect(increases(['x', effect(10, 7)], ['y', effect(3, 2)])[1]).toEqual(effect(3, 2));
    expect(increases(['x', effect(10, 7)], ['x', effect(3, 2)])[1]).toEqual(effect(3, 2));
    // There are more measured requests, but fewer outcomes.
    expect(increases(['x', effect(10, 70)], ['y', effect(12, 15)])[1]).toEqual(effect(12, 15));
    expect(increases(['x', effect(10, 7, { off: 1 })], ['y', effect(12, 8)])[1]).toEqual(effect(12, 8));
  });
});

describe('cuts', () => {
  const at = (seq: number, watermarks: [number | null, number | null], incarnation = 1): ReturnType<typeof snapshot> =>
    snapshot(
      seq,
      seq * 1000,
      [gateway('a'), gateway('b')],
      [
        worker(
          'w',
          watermarks.map((watermark) => coverage({ watermark, incarnation })),
        ),
      ],
    );
  it('result from higher watermarks', () => {
    const deriver = new Deriver();
    expect(deriver.next(at(1, [100, null])).cuts.count).toBe(0);
    expect(deriver.next(at(2, [200, 50])).cuts).toEqual({ count: 2, gateways: ['a', 'b'], workers: ['w'] });
    expect(deriver.next(at(3, [200, 50])).cuts.count).toBe(0);
  });
  it('do not result from a new incarnation', () => {
    const deriver = new Deriver();
    deriver.next(at(1, [100, 100]));
    expect(deriver.next(at(2, [300, 300], 2)).cuts.count).toBe(0);
  });
  it('have the age of the most recent cut block', () => {
    expect(new Deriver().next(at(5, [1500, 4200])).eviction_age_ms).toBe(800);
    expect(new Deriver().next(at(5, [null, null])).eviction_age_ms).toBeNull();
  });
});

describe('mismatches', () => {
  const two = (
    vector: string,
    watermarks: [number, number],
    phase: 'clean' | 'dirty' = 'clean',
    t_ms = 1000,
  ): ReturnType<typeof snapshot> =>
    snapshot(
      1,
      t_ms,
      [gateway('a', { vector: 'v', phase: 'clean' }), gateway('b', { vector, phase })],
      [
        worker(
          'w',
          watermarks.map((watermark) => coverage({ watermark })),
        ),
      ],
    );
  const seenByAll = (of: ReturnType<typeof snapshot>): ReturnType<typeof snapshot> => ({
    ...of,
    source: { ...of.source, viewer: null },
  });
  it('are different watermarks at equal clean vectors', () => {
    expect(watermarkMismatches(two('v', [1, 2]))).toEqual([{ worker: 'w', one: 'a', other: 'b', watermarks: [1, 2] }]);
  });
  it('are not different watermarks at different vectors, or of a dirty replica', () => {
    expect(watermarkMismatches(two('u', [1, 2]))).toEqual([]);
    expect(watermarkMismatches(two('v', [1, 2], 'dirty'))).toEqual([]);
    expect(watermarkMismatches(two('v', [2, 2]))).toEqual([]);
  });
  it('are reported once by the simulator until they disappear', () => {
    const deriver = new Deriver();
    expect(deriver.next(seenByAll(two('v', [1, 2]))).mismatches).toHaveLength(1);
    expect(deriver.next(seenByAll(two('v', [1, 2]))).mismatches).toHaveLength(0);
    deriver.next(seenByAll(two('v', [2, 2])));
    expect(deriver.next(seenByAll(two('v', [2, 3]))).mismatches).toHaveLength(1);
  });
  it('are reported by a gateway only if they last', () => {
    const deriver = new Deriver();
    const counts = [
      [1, 2],
      [3, 2],
      [3, 4],
      [3, 4],
      [3, 4],
    ].map(
      (watermarks, at) => deriver.next(two('v', watermarks as [number, number], 'clean', at * 3000)).mismatches.length,
    );
    expect(counts).toEqual([0, 0, 0, 0, 1]);
  });
  it('are reported if a gateway has counted one', () => {
    const repair = {
      applied_ops: 0,
      duplicate_ops: 0,
      pulled_logs: 0,
      started: 0,
      done: 0,
      aborted: 0,
      deferred: 0,
      segments: 0,
      segments_new: 0,
      mismatches: 0,
    };
    const deriver = new Deriver();
    deriver.next(snapshot(1, 1000, [gateway('a', { repair })]));
    expect(
      deriver.next(snapshot(2, 2000, [gateway('a', { repair: { ...repair, mismatches: 2 } })])).mismatches[0]?.text,
    ).toContain('2 mismatches found by a');
  });
});

it('balances the largest against the mean', () => {
  expect(imbalance([4, 0])).toBe(2);
  expect(imbalance([3, 3, 3])).toBe(1);
  expect(imbalance([0, 0])).toBeNull();
  expect(imbalance([5])).toBeNull();
});
