import { describe, expect, it } from 'vitest';

import { Cursor } from '../src/cursor';
import { ASPECTS, headroom, latency, missesSlo, cacheSizing } from '../src/overview/aspects';
import { CHARTS } from '../src/overview/chart';
import { parseSnapshot } from '../src/snapshot';
import { Store } from '../src/store';
import { model, results, snapshot } from './made';

describe('a model', () => {
  const withCurve = (ratios: number[]) =>
    model({ curve: { capacity_tokens: 1, points: ratios.map((ratio, at) => [2 ** (at - 2), ratio]) } });
  const needing = (needed_workers: number) =>
    model({
      headroom: {
        compute_utilization: 0.5,
        cache_utilization: null,
        needed_workers,
        is_held: false,
        is_slo_unreachable: false,
        limit: 'compute',
        cheapest_worker: 'w7',
      },
    });

  it('shows no second hit ratio in its cache curve', () => {
    const texts = ['−36 points', '−16 points', '+11 points', '+14 points'].map((text) => ({ text }));
    expect(cacheSizing(withCurve([0.4, 0.6, 0.76, 0.87, 0.9]))).toMatchObject({ bars: texts, note: '' });
  });
  it("shows the gateway's cache advice, with or without a curve", () => {
    expect(cacheSizing({ ...withCurve([0.7, 0.8, 0.9]), cache_advice: 'Advice.' })).toMatchObject({ note: 'Advice.' });
    expect(cacheSizing(model({ cache_advice: 'Advice.' }))).toBe('Advice.');
  });
  it('names a bottleneck only if it has too few workers', () => {
    expect([4.1, 2].map((needed) => JSON.stringify(headroom(needing(needed))).includes('Limited by'))).toEqual([
      true,
      false,
    ]);
  });
  it('gives no scaling advice while its estimate is held', () => {
    const held = model({ eligible_workers: 0, headroom: { ...needing(3).headroom!, is_held: true } });
    expect(headroom(held)).toMatchObject({
      value: '3',
      bars: [{}, {}],
      note: expect.stringContaining('before the outage'),
    });
  });
  it('has an unknown time to first token without streaming', () => {
    const aspect = latency(model({ results: results({ time_ms: { queue: 5, first_token: null, decoding: 900 } }) }));
    expect(aspect).toMatchObject({ bars: [{}, { label: 'Engine, total' }, { text: 'unknown (not streamed)' }] });
  });
  it('rounds the needed workers up, and names none to remove if it has too few', () => {
    expect(headroom(needing(4.1))).toMatchObject({ value: '5', isAlarm: true });
    expect([4.1, 2].map((needed) => JSON.stringify(headroom(needing(needed))).includes('w7'))).toEqual([false, true]);
  });
  it('misses its SLO only with a known goodput', () => {
    expect([0.89, 0.9, null].map((goodput_ratio) => missesSlo(model({ results: results({ goodput_ratio }) })))).toEqual(
      [true, false, false],
    );
  });
  it('does not show unknown values as 0', () => {
    for (const aspect of ASPECTS.map(({ compute: of }) => of(model())))
      expect(typeof aspect === 'string' || aspect.value === '–').toBe(true);
  });
});

describe('a playback', () => {
  it('starts when a gateway runs', () => {
    const store = new Store();
    const first = snapshot(1, 0, []);
    store.push({ ...first, verdict: { ...first.verdict, word: 'unknown' } });
    store.push(snapshot(2, 250));
    store.push(snapshot(3, 500));
    const cursor = new Cursor(store);
    cursor.start();
    expect(cursor.index()).toBe(1);
  });
});

it('an incident without an action is rejected', () => {
  const incident = { kind: 'k', severity: 'warning', what: '', where: '', since_ms: 0, effect: '' };
  expect(parseSnapshot(JSON.stringify({ ...snapshot(1, 0), incidents: [incident] }))).toMatch(
    /incidents\[0\]\.action is missing/,
  );
});

it('an omitted outcome is zero, but is unknown in a recording without outcomes', () => {
  const store = new Store();
  const outcomes: (Record<string, number> | undefined)[] = [{ empty: 2 }, {}, undefined];
  for (const [index, outcomes_per_s] of outcomes.entries())
    store.push({ ...snapshot(index, index), results: results({ outcomes_per_s }) });
  const empty = CHARTS[0]?.lines.find(({ label }) => label === 'empty');
  expect(store.entries.map((entry) => empty?.value(entry))).toEqual([2, 0, null]);
});
