// The links and the gateways' history on the convergence page.
import { describe, expect, it } from 'vitest';

import { byUrgency, periods } from '../src/convergence/gateways';
import { MESH_CHARTS } from '../src/convergence/measurements';
import { describeLinks, topology } from '../src/convergence/topology';
import { neededWorkers } from '../src/panels/zones';
import type { Condition, GatewayView, HealthView, LinkView } from '../src/snapshot';
import { Store } from '../src/store';
import { cell, gateway, model, snapshot } from './made';

function measured(rtt_ms: number, loss_permille: number | null, works: boolean | null = true): LinkView {
  return [true, 100, 0, 0, rtt_ms * 1000, 0, loss_permille, works];
}

/** Returns gateways whose links are healthy, unless `link` returns something else. */
function mesh(size: number, link: (from: number, to: number) => LinkView | false): GatewayView[] {
  const indices = [...Array(size).keys()];
  return indices.map((from) =>
    gateway(`g${from}`, { links: indices.map((to) => (from === to ? null : link(from, to) || cell(true))) }),
  );
}

function inCondition(name: string, condition: Condition): GatewayView {
  return gateway(name, { health: { ...gateway(name).health, condition } });
}

describe('the links', () => {
  it.each<[string, GatewayView[]]>([
    ['All 3 links are healthy', mesh(3, () => measured(2, 7))],
    ['1 of 2016 links is losing packets', mesh(64, (from, to) => from === 9 && to === 7 && measured(1, 50))],
    ['All 3 links are slow', mesh(3, () => measured(80, null))],
    ['All 3 links are losing packets, and all are slow', mesh(3, () => measured(80, 50))],
    ['The link is losing packets and slow', mesh(2, () => measured(80, 50))],
    ['1 of 3 links is down', mesh(3, (from, to) => from === 2 && to === 0 && cell(false))],
    [
      '4 of 6 links are down, and 1 is not reported',
      mesh(4, (from, to) => (from < 2 ? cell(to < 2) : measured(80, 50, null))),
    ],
  ])('are described as "%s"', (expected, gateways) => {
    expect(describeLinks(topology(gateways).links)).toBe(expected);
  });

  it('ignore the measurements in an outdated report', () => {
    const { links } = topology(mesh(2, (from) => from === 1 && measured(80, 50, null)));
    expect(links).toMatchObject([{ grade: 'healthy', rtt_ms: 0.4, losses: [0, null] }]);
  });
});

describe('a gateway', () => {
  it('is drawn last while it is unreachable, and not at all after it has left', () => {
    const gateways = [
      inCondition('a', 'unreachable'),
      gateway('b', { left: true }),
      gateway('covey-7d9c6b5f4-x2k9q'),
      gateway('node-1.example.org'),
    ];
    expect(topology(gateways).members.map(({ label }) => label)).toEqual(['…x2k9q', 'node-1', 'a']);
  });

  it('has no history where snapshots are missing', () => {
    const store = new Store();
    store.push(snapshot(1, 1000));
    for (const t_ms of [2000, 3000, 30_000, 31_000]) store.push(snapshot(t_ms, t_ms, [inCondition('a', 'lagging')]));

    expect(periods(store.entries, 'a').map(Object.values)).toEqual([
      ['in_sync', 'converged', 1000, 2000],
      ['lagging', 'converging', 2000, 3000],
      ['lagging', 'converging', 30_000, 31_000],
    ]);
  });
});

describe('the charts', () => {
  /** Returns the values of a chart's lines for a mesh whose gateways have this health. */
  function plotted(id: string, ...healths: Partial<HealthView>[]): (number | null)[] | undefined {
    const gateways = healths.map((health, index) =>
      gateway(`g${index}`, { health: { ...gateway('').health, ...health } }),
    );
    const made = snapshot(1, 1000, gateways);
    const store = new Store();
    store.push({ ...made, network: { ...made.network, propagation_p50_ms: 2, propagation_p99_ms: 9 } });
    return MESH_CHARTS.find((chart) => chart.id === id)?.lines.map(({ value }) => value(store.entries[0]!));
  }
  const unreachable = { condition: 'unreachable', silent_ms: 30_000 } as const;

  it('show the lag of the worst gateway, even if nothing arrives from it', () => {
    expect(plotted('lag', { lag_ms: 20 }, { lag_ms: 700 })).toEqual([700, null]);
    expect(plotted('lag', { lag_ms: 20 }, unreachable)).toEqual([30_000, 20]);
    expect(plotted('lag', { condition: 'isolated' }, unreachable)).toEqual([30_000, null]);
    expect(plotted('lag', { condition: 'unknown' }, { condition: 'left' })).toEqual([null, null]);
  });

  it('show no propagation delay while updates cannot arrive', () => {
    expect(plotted('propagation', {}, {})).toEqual([2, 9]);
    expect(plotted('propagation', {}, unreachable)).toEqual([null, null]);
  });
});

describe('with zones', () => {
  const inZones = (gateways: GatewayView[]): GatewayView[] =>
    gateways.map((gateway, index) => ({ ...gateway, zone: index % 2 === 0 ? 'us' : 'eu' }));
  const apart = (inside_ms: number, between_ms: number): GatewayView[] =>
    inZones(mesh(4, (from, to) => measured((from + to) % 2 === 0 ? inside_ms : between_ms, 0)));

  it.each<[string, GatewayView[]]>([
    ['All 6 links are healthy', apart(1, 250)],
    ['2 of 6 links are slow', apart(80, 250)],
    ['4 of 6 links are slow', apart(1, 900)],
  ])('the links are described as "%s"', (expected, gateways) => {
    expect(describeLinks(topology(gateways).links)).toBe(expected);
  });

  it('the gateways of a zone are drawn next to each other', () => {
    const gateways = [gateway('a'), ...apart(1, 100)];
    expect(topology(gateways).members.map(({ label }) => label)).toEqual(['g1', 'g3', 'g0', 'g2', 'a']);
  });

  it('a shortened table has the problems, and then every zone', () => {
    const row = (name: string, zone: string, condition: Condition = 'in_sync') => ({ name, zone, condition });
    const rows = [row('a', 'eu'), row('b', 'eu'), row('c', 'us'), row('d', 'us'), row('e', 'eu', 'lagging')];
    expect(byUrgency(rows).map(({ name }) => name)).toEqual(['e', 'a', 'c', 'b', 'd']);
  });

  it('a zone needs whole workers for each model, and an unknown need is not 0', () => {
    const needing = (needed_workers: number) => {
      const headroom = { ...model().headroom!, needed_workers };
      return model({ zones: [{ zone: 'eu', eligible_workers: 0, requests_per_s: 1, waiting_requests: 0, headroom }] });
    };
    const models = [needing(0.2), needing(1.5), model()];
    expect([neededWorkers(models, 'eu'), neededWorkers(models, 'us')]).toEqual([3, null]);
  });
});
