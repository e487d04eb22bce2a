import { describe, expect, it } from 'vitest';

import { bytes, count, duration, moment, percent, ticks, TICKS_MAX } from '../src/format';
import { describeFeed } from '../src/feeds';
import { parseSnapshot, parseInfo, parseRecording, type FeedView, type MeshSnapshot } from '../src/snapshot';
import { displayOrder } from '../src/order';
import { matchesFilter } from '../src/panels/events';
import { cell, coverage, event, snapshot, gateway, worker } from './made';
// @ts-expect-error a plain module without types
import { recorded } from '../tools/fake-snapshots.mjs';

describe('the order', () => {
  it('has groups by size, then unknown gateways, then those that left', () => {
    const list = [
      gateway('gw-10'),
      gateway('gw-2', { group: 1 }),
      gateway('gw-9'),
      gateway('gw-1', { group: null }),
      gateway('gw-3', { left: true }),
      gateway('gw-4', { group: 1 }),
    ];
    expect(displayOrder(list).map((at) => list[at]?.name)).toEqual(['gw-9', 'gw-10', 'gw-2', 'gw-4', 'gw-1', 'gw-3']);
  });
});

describe('feeds', () => {
  const feed: FeedView = {
    publishers: ['gw-1'],
    standbys: [],
    state: 'exact',
    for_ms: 4000,
    lag_ms: 3,
    position: 9,
    stored_blocks: 40,
    is_complete: false,
    age_ms: 300,
  };
  it('have a shape and a name', () => {
    expect(describeFeed(feed)).toEqual({
      state: '● exact',
      owner: 'gw-1',
      standby: 'none',
      lag: duration(3),
      mark: 'exact',
      about: `exact for ${duration(4000)}, 40 blocks or more cached, batch 9, reported ${duration(300)} ago`,
    });
    const shapes = (['exact', 'gap', 'bootstrapping', 'stale'] as const).map(
      (state) => describeFeed({ ...feed, state }).state,
    );
    expect(new Set(shapes.map((text) => text[0])).size).toBe(4);
    expect(shapes.map((text) => text.slice(2))).toEqual(['exact', 'gap', 'bootstrapping', 'stale']);
  });
  it('list all owners', () => {
    expect(describeFeed({ ...feed, publishers: ['a', 'b'] }).owner).toBe('a, b');
    expect(
      describeFeed({
        ...feed,
        publishers: [],
        state: 'stale',
        for_ms: null,
        lag_ms: null,
        position: null,
        stored_blocks: null,
        age_ms: null,
      }),
    ).toMatchObject({ owner: 'none', lag: '–', about: 'stale, without a subscriber' });
  });
  it('without a subscriber or with a new state are unknown', () => {
    expect([null, undefined].map((none) => describeFeed(none).mark)).toEqual(['unknown', 'unknown']);
    expect([
      describeFeed({ ...feed, state: 'splendid' as FeedView['state'] }).state,
      describeFeed({ ...feed, state: 'toString' as FeedView['state'] }).state,
    ]).toEqual(['– unknown', '– unknown']);
  });
  it('are checked and optional', () => {
    const line = (of: unknown): string =>
      JSON.stringify(snapshot(1, 0, undefined, [{ ...worker('w', []), ...(of as object) }]));
    expect(
      [line({ feed: undefined }), line({ feed: null }), line({ feed })].map((text) => typeof parseSnapshot(text)),
    ).toEqual(['object', 'object', 'object']);
    expect(parseSnapshot(line({ feed: { ...feed, publishers: 'a' } }))).toContain(
      'workers[0].feed.publishers is not a list',
    );
  });
});

describe('events', () => {
  it('are found by all words, and by level', () => {
    const of = event('no recent exchange', { gateway: 'gw-4', kind: 'link', level: 'warn' });
    expect(matchesFilter(of, 'gw-4 exchange', 'all')).toBe(true);
    expect(matchesFilter(of, 'gw-4 clock', 'all')).toBe(false);
    expect([matchesFilter(of, '', 'warn'), matchesFilter(of, '', 'bad')]).toEqual([true, false]);
  });
});

describe('snapshots', () => {
  const line = JSON.stringify(snapshot(1, 1000));
  it('are refused with a reason', () => {
    expect(parseSnapshot('{')).toBe('not JSON');
    expect(parseSnapshot('{"schema":"x"}')).toContain('schema x');
    expect(parseSnapshot(line.replace('"version":7', '"version":9'))).toContain('version 9');
    expect(parseSnapshot(line.replace('"faults":[],', ''))).toContain('missing');
  });
  it('of a recording have one line each, and only the last one may be incomplete', () => {
    expect(parseRecording(`${line}\n${line}\n`)).toHaveLength(2);
    expect(parseRecording(`${line}\n${line.slice(0, 30)}`)).toHaveLength(1);
    expect(parseRecording(`${line}\nrubbish\n${line}\n`)).toBe('line 2: not JSON');
    expect(parseRecording('\n')).toBe('it has no snapshots');
  });
  it('are checked completely, and errors have a position', () => {
    const whole = snapshot(
      1,
      1000,
      [
        gateway('a', {
          traffic: { sent_bytes: 3, repair_bytes: 1 },
          routing: {
            measured: 1,
            prompt_tokens: 1,
            predicted_tokens: 1,
            cached_tokens: 1,
            outcomes: { hit: 1 },
          },
          propagation: [1, 2],
          links: [null, cell(true)],
        }),
      ],
      [worker('w', [null, coverage()])],
      { events: [event('x')], faults: [{ kind: 'cut', gateways: ['a'], text: 'cut', since_ms: 0 }] },
    );
    expect(parseSnapshot(JSON.stringify(whole))).toEqual(whole);
    const broken = (where: string, value: unknown): MeshSnapshot | string => {
      const copy = structuredClone(whole) as unknown as Record<string, never>;
      const names = where.split('.');
      const last = names.pop() ?? '';
      (names.reduce((at, name) => at[name] as never, copy) as Record<string, unknown>)[last] = value;
      return parseSnapshot(JSON.stringify(copy).replaceAll('"INFINITE"', '1e999'));
    };
    const places: [string, unknown, string][] = [
      ['gateways', [null], 'gateways[0] is not an object'],
      ['gateways', {}, 'gateways is not a list'],
      ['workers', [7], 'workers[0] is not an object'],
      ['events', [null], 'events[0] is not an object'],
      ['events.0.text', 3, 'events[0].text is not text'],
      ['faults', ['x'], 'faults[0] is not an object'],
      ['faults.0.gateways', null, 'faults[0].gateways is not a list'],
      ['gateways.0.name', undefined, 'gateways[0].name is missing'],
      ['gateways.0.links', null, 'gateways[0].links is not a list'],
      ['gateways.0.links.1', {}, 'gateways[0].links[1] is not a row'],
      ['gateways.0.links.1', [true, 1], 'gateways[0].links[1][2] is missing'],
      ['gateways.0.links.1.2', 'many', 'gateways[0].links[1][2] is not a finite number'],
      ['gateways.0.group', 0.5, 'gateways[0].group is not a whole number'],
      ['gateways.0.age_ms', -1, 'gateways[0].age_ms is not a finite number from 0'],
      ['gateways.0.traffic', {}, 'gateways[0].traffic.sent_bytes is missing'],
      ['gateways.0.traffic.sent_bytes', 'INFINITE', 'gateways[0].traffic.sent_bytes is not a finite number'],
      ['gateways.0.propagation.1', null, 'gateways[0].propagation[1] is not a finite number'],
      ['gateways.0.routing.outcomes', [], 'gateways[0].routing.outcomes is not an object'],
      ['gateways.0.routing.outcomes.hit', '1', 'gateways[0].routing.outcomes.hit is not a finite number'],
      ['workers.0.coverage', 'none', 'workers[0].coverage is not a list'],
      ['workers.0.coverage.1', 5, 'workers[0].coverage[1] is not a row'],
      ['workers.0.coverage.1.2', 5, 'workers[0].coverage[1][2] is not text'],
      ['verdict', [], 'verdict is not an object'],
      ['verdict.word', null, 'verdict.word is not text'],
      ['source', 'me', 'source is not an object'],
      ['propagation_bounds_ms', [null], 'propagation_bounds_ms[0] is not a finite number'],
    ];
    for (const [where, value, why] of places) expect(broken(where, value), where).toContain(why);
  });
  it('have an exact time', () => {
    for (const t_ms of ['1e25', '9007199254740993', '-1', '1.5', '1e999', 'null', '"5"'])
      expect(parseSnapshot(line.replace('"t_ms":1000', `"t_ms":${t_ms}`)), t_ms).toContain(
        't_ms is not a whole number',
      );
    expect(parseSnapshot(line.replace('"seq":1', '"seq":1e300'))).toContain('seq is not a whole number');
  });
  it('of a recording are checked, and errors name the line', () => {
    expect(
      parseRecording(`${line}\n\n${line.replace(/"gateways":.*?,"workers"/, '"gateways":[null],"workers"')}\n${line}`),
    ).toBe('line 3: invalid mesh snapshot: gateways[0] is not an object');
    // Only an incomplete last line is ignored.
    expect(parseRecording(`${line}\n${line.replace('"t_ms":1000', '"t_ms":1e25')}`)).toContain('line 2: ');
  });
  it('of the fake mesh are valid', () => {
    const text = (recorded({ seconds: 3 }) as unknown[]).map((of) => JSON.stringify(of)).join('\n');
    expect(parseRecording(text)).toHaveLength(6);
  });
});

it('checks the response of api/info', () => {
  expect(parseInfo({ mode: 'live', label: 'gw-1', package_version: '0' })).toMatchObject({ label: 'gw-1' });
  expect(parseInfo(null)).toContain('not an object');
  expect(parseInfo({ mode: 'live', label: 3 })).toContain('label');
});

describe('text', () => {
  const plain = (text: string): string => text.replace(/\u202f/g, ' ');
  it('has units that fit', () => {
    expect([0, 950, 12_345, 3_400_000].map((value) => plain(count(value)))).toEqual(['0', '950', '12.3 k', '3.4 M']);
    expect([0, 999, 1500, 2_000_000].map((value) => plain(bytes(value)))).toEqual(['0 B', '999 B', '1.5 kB', '2 MB']);
    expect([3, 250, 1250, 42_900, 243_000, 7_500_000].map((value) => plain(duration(value)))).toEqual([
      '3 ms',
      '250 ms',
      '1.3 s',
      '42 s',
      '4 min 3 s',
      '2 h 5 min',
    ]);
    expect([percent(null), plain(percent(0.5)), plain(percent(1))]).toEqual(['–', '50.0 %', '100 %']);
    expect(plain(moment(12_500, true))).toBe('12.50 s');
  });
  it('has ticks at round times', () => {
    expect(ticks(0, 90_000, 900, 74, 0)).toEqual([
      0, 10_000, 20_000, 30_000, 40_000, 50_000, 60_000, 70_000, 80_000, 90_000,
    ]);
    expect(ticks(5, 5, 900, 74, 0)).toEqual([]);
  });
  it('has a bounded number of ticks', () => {
    const day = 86_400_000;
    expect(ticks(0, 10 * day, 900, 74, 0)).toEqual([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10].map((days) => days * day));
    const windows: [number, number, number, number][] = [
      [0, 1e25, 900, 74],
      [1e25, 1e25 + 1e10, 900, 74],
      [0, Number.MAX_SAFE_INTEGER, 900, 74],
      [0, 3.6e9, 1e9, 1],
      [0, 3.6e9, 900, 0],
      [0, Infinity, 900, 74],
      [NaN, 5, 900, 74],
    ];
    for (const [from, to, width, spacing] of windows) {
      const found = ticks(from, to, width, spacing, 0);
      expect(found.length, `${from} to ${to}`).toBeLessThanOrEqual(TICKS_MAX);
      expect(new Set(found).size).toBe(found.length);
    }
    expect(ticks(0, 1e25, 900, 74, 0).length).toBeGreaterThan(3);
  });
});
