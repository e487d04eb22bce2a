import { describe, expect, it } from 'vitest';

import { Cursor } from '../src/cursor';
import { conclusion } from '../src/overview/curve';
import { connected, gain } from '../src/overview/verdicts';
import { bars } from '../src/panels/clocks';
import { parseSnapshot, type CurveView, type ModelView } from '../src/snapshot';
import { Store } from '../src/store';
import { results, snapshot } from './made';

const curve = (ratios: number[], actual: number | null): CurveView => ({ capacity_tokens: 1, points: ratios.map((ratio, at) => [2 ** (at - 2), ratio]), actual });
const model = (routing_mode: string): ModelView => ({ name: 'm', workers: 1, eligible_workers: 1, routing_mode, results: results(), curve: null });

describe('the conclusion of a cache curve', () => {
  it.each([
    [[0.4, 0.6, 0.76, 0.87, 0.9], 0.75, 'Capacity loses hits, not routing: twice the memory would add 11 points.'],
    [[0.4, 0.6, 0.76, 0.77, 0.9], 0.75, 'Capacity loses hits, not routing: it takes four times the memory to add 14 points.'],
    [[0.5, 0.7, 0.84, 0.85, 0.85], 0.66, 'Routing loses 18 points of hits, not capacity: more memory would not pay.'],
    [[0.4, 0.6, 0.76, 0.87, 0.9], 0.6, 'Both lose hits: better routing could add 16 points, and twice the memory would add 11 points.'],
    [[0.7, 0.8, 0.9, 0.9, 0.91], 0.95, 'Neither routing nor capacity loses hits: more memory would not pay.'],
    [[0.7, 0.8, 0.9, 0.9, 0.91], null, 'The actual hit ratio is not known yet; more memory would not pay.'],
    [[], 0.5, ''],
  ])('of %j and %s', (ratios, actual, sentence) => expect(conclusion(curve(ratios, actual))).toBe(sentence));
});

describe('the gain', () => {
  const both = results({ through_mesh_share: 0.52, shadow_selected_share: 0.31, shadow_mesh_share: 0.78 });
  it('is the share found through other gateways', () => expect(gain({ results: both, models: [model('on'), model('shadow')] }).text).toMatch(/^52\s%/));
  it('is a prediction in shadow mode', () => expect(gain({ results: both, models: [model('shadow')] }).text).toBe('+47 points'));
  it('is not 0 if it is unknown', () => expect(gain({ results: results(), models: [model('on')] })).toMatchObject({ word: 'unknown', text: 'Not measured' }));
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
  it('does not count the other side of a partition as connected', () => expect(connected({ ...snapshot(1, 0).verdict, seen: 5, missing: 3 })).toBe('5 of 8'));
});

it('the clock measurements of 63 gateways are one bar', () => {
  expect(bars(Array.from({ length: 63 }, (_, ms) => ({ from: '', ms, half_ms: 1 })))).toEqual([{ ms: 31, half_ms: 32 }]);
});

it('an incident without an action is rejected', () => {
  const incident = { kind: 'k', severity: 'warning', what: '', where: '', since_ms: 0, effect: '' };
  expect(parseSnapshot(JSON.stringify({ ...snapshot(1, 0), incidents: [incident] }))).toMatch(/incidents\[0\]\.action is missing/);
});
