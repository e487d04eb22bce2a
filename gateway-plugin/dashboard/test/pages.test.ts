// Routes and tables.
import { expect, it } from 'vitest';

import { hasFailed } from '../src/panels/requests';
import { withLoad } from '../src/panels/tenants';
import { readRoute, writeRoute, type Route } from '../src/route';
import { parseFoundRequests } from '../src/snapshot';
import { numeric, sorted } from '../src/table';
import { model, results } from './made';

it.each<[string, Route]>([
  ['', { page: 'overview', time: null }],
  ['#t=12.5', { page: 'overview', time: { t_s: 12.5 } }],
  ['#/tenants', { page: 'tenants', time: null }],
  ['#/workers?at=1700000000000', { page: 'workers', time: { at_ms: 1_700_000_000_000 } }],
])('the fragment "%s" is read and written', (hash, route) => {
  expect([readRoute(hash), writeRoute(route)]).toEqual([route, hash]);
});

it.each(['#t=', '#t=1x', '#verdict', '#/constructor'])('the invalid fragment "%s" shows the overview', (hash) => {
  expect(readRoute(hash)).toEqual({ page: 'overview', time: null });
});

it('unknown values come last in both directions', () => {
  const column = { name: '', label: '', ...numeric<number | null>((value) => value, String) };
  expect([true, false].map((ascending) => sorted([2, null, 10, 0], { column, ascending }))).toEqual([
    [0, 2, 10, null],
    [10, 2, 0, null],
  ]);
});

it('names are sorted by their numbers', () => {
  expect(sorted(['w10', 'w2'], { column: { name: '', label: '', text: String }, ascending: true })).toEqual([
    'w2',
    'w10',
  ]);
});

it('the load fraction counts tenants that are not listed', () => {
  const tenants = ['m', 'unlisted'].map((name) => ({ name: 'k', model: name, results: results({ concurrency: 2 }) }));
  const models = [model({ results: results({ concurrency: 8 }) })];
  expect(withLoad({ tenants, models }).map(({ load_fraction }) => load_fraction)).toEqual([0.25, null]);
});

it('an invalid list of requests is rejected', () => {
  expect(parseFoundRequests({ requests: [{}], unanswered: [] })).toContain('requests[0].gateway is missing');
});

it.each<[string | null, number | null, boolean]>([
  ['completed', 200, false],
  [null, null, false],
  ['completed', 400, true],
  ['empty', 200, true],
  ['failed', null, true],
])('ending %s with status %s is a failure: %s', (ending, status, expected) => {
  expect(hasFailed({ ending, status })).toBe(expected);
});
