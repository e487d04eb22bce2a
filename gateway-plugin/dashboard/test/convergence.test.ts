// Gateway conditions and their explanations on the convergence page.
import { describe, expect, it } from 'vitest';

import { diagnose } from '../src/convergence/diagnosis';
import { periods } from '../src/convergence/gateways';
import { HealthTracker } from '../src/convergence/health';
import type { GatewayView, LinkView, MeshSnapshot, Verdict } from '../src/snapshot';
import { Store } from '../src/store';
import { cell, gateway, snapshot } from './made';

const SILENT: LinkView = [true, 9000, 0, 0, 400, 0];
const LATE: LinkView = [true, 100, 120, 4000, 400, 0];

interface Mesh {
  size?: number;
  word?: Verdict;
  kinds?: string[];
  /** Overrides for the last gateway. */
  last?: Partial<GatewayView>;
  link?(from: number, to: number): LinkView | false;
}

/** Returns gateway g0's view of a mesh that is healthy apart from the given overrides. */
function mesh({ size = 3, word = 'converged', kinds = [], last, link }: Mesh, t_ms = 60_000): MeshSnapshot {
  const indices = [...Array(size).keys()];
  const gateways = indices.map((from) => {
    const links = indices.map((to) => (from === to ? null : link?.(from, to) || cell(true)));
    return gateway(`g${from}`, { me: from === 0, links, ...(from === size - 1 && last) });
  });

  const made = snapshot(t_ms, t_ms, gateways);
  made.verdict.word = word;
  made.incidents = kinds.map((kind) => ({
    kind,
    severity: 'warning',
    what: kind,
    where: '',
    since_ms: 10_000,
    effect: '',
    action: '',
    changes: [],
  }));
  return made;
}

const health = (state: MeshSnapshot) => [...new HealthTracker().next(state, state.t_ms).values()];
const conditions = (state: MeshSnapshot) => health(state).map(({ condition }) => condition);
const diagnoses = (options: Mesh) => diagnose(mesh(options), health(mesh(options)));
const lastLags: Mesh['link'] = (from) => from === 2 && LATE;
const cutAt =
  (first: number): Mesh['link'] =>
  (from, to) =>
    from < first !== to < first && SILENT;
const slowClock = { clock: 'behind', clock_ahead_ms: -30_000 };

describe('the diagnosis', () => {
  it.each<[string, Mesh]>([
    ['All 3 gateways are in sync', { kinds: ['worker_down'] }],
    ['All 2 gateways are in sync', { last: { left: true } }],
    ['g0 is the only gateway', { size: 1 }],
    [
      'Network partition: g62 and g63 are cut off from g0, g1, g2 and 59 more',
      { size: 64, word: 'partitioned', kinds: ['partition'], link: cutAt(62) },
    ],
    [
      'g1 is unreachable: stopped, stalled or cut off by the network',
      { size: 2, word: 'partitioned', kinds: ['partition'], link: cutAt(1) },
    ],
    ['Lagging: g2 is 4.0 s behind', { word: 'converging', link: lastLags }],
    ['Wrong clock: g2 is 30 s slow', { word: 'degraded', kinds: ['wrong_clock'], last: slowClock, link: lastLags }],
    ['g2 is copying the coverage', { word: 'converging', last: { phase: 'joining' } }],
    ['Waiting to confirm that g2 is in sync', { link: lastLags }],
    ['Waiting to confirm that g2 is in sync', { last: { age_ms: 9000 } }],
    ['Waiting to confirm that all gateways are in sync', { word: 'converging' }],
    ['It is unknown whether the gateways are in sync', { word: 'unknown' }],
    ['no_seed', { size: 1, word: 'degraded', kinds: ['no_seed'] }],
  ])('is "%s"', (expected, options) => {
    expect(diagnoses(options).map(({ headline }) => headline.replaceAll('\u202f', ' '))).toEqual([expected]);
  });
  it('puts a broken link before the lag that it may cause', () => {
    expect(diagnoses({ word: 'partitioned', link: lastLags, kinds: ['pair_cut'] })).toMatchObject([
      { headline: 'pair_cut' },
      {},
    ]);
  });
  it('advises a restart only after a lag has lasted', () => {
    expect(diagnoses({ word: 'converging', link: lastLags })[0]?.action).toMatch(/^Wait/);
    expect(diagnoses({ word: 'converging', link: lastLags, kinds: ['lagging'] })[0]?.action).toMatch(/restart/);
  });
  it("uses the incident's start if the problem is older than the history", () => {
    expect(diagnoses({ word: 'degraded', kinds: ['wrong_clock'], last: slowClock })[0]?.lasted).toEqual({
      for_ms: 50_000,
      isLowerBound: false,
    });
  });
});

describe('a gateway', () => {
  it('has no lag or clock offset while it is unreachable', () => {
    expect(health(mesh({ link: cutAt(2), last: slowClock }))[2]).toMatchObject({
      condition: 'unreachable',
      for_ms: 9000,
      lag: null,
      clock_ahead_ms: null,
    });
  });
  it('is not in sync if it has lost all its peers', () => {
    const state = mesh({ link: cutAt(1) });
    state.verdict.missing = 2;
    expect(conditions(state)).toEqual(['isolated', 'unreachable', 'unreachable']);
  });
  it('is not called unreachable while it is still connecting', () => {
    expect(conditions(mesh({ link: (_, to) => to === 2 && cell(false) }))[2]).toBe('unknown');
  });
  it('is reachable through a third gateway', () => {
    expect(conditions(mesh({ word: 'partitioned', link: (from, to) => from + to === 2 && SILENT }))).toEqual([
      'link_down',
      'in_sync',
      'link_down',
    ]);
  });
  it("is judged from the largest group in the simulator's global view", () => {
    const state = mesh({ link: cutAt(1) });
    for (const row of state.gateways) row.me = false;
    expect(conditions(state)).toEqual(['unreachable', 'in_sync', 'in_sync']);
  });
  it('has no history where snapshots are missing', () => {
    const store = new Store();
    store.push(mesh({}, 1000));
    for (const t_ms of [2000, 3000, 30_000, 31_000]) store.push(mesh({ last: slowClock }, t_ms));

    expect(periods(store.entries, 'g2').map(Object.values)).toEqual([
      ['in_sync', 1000, 2000],
      ['wrong_clock', 2000, 3000],
      ['wrong_clock', 30_000, 31_000],
    ]);
    expect(store.entries[2]?.derived.health.get('g2')).toMatchObject({ for_ms: 1000, isLowerBound: false });
  });
});
