import { describe, expect, it } from 'vitest';

import { QUIET_MS, ConnectionMonitor, onUncaughtError, errorMessage } from '../src/connection';
import type { MeshSnapshot } from '../src/snapshot';
import { displayedVerdict } from '../src/overview/verdicts';
import { Store, storeRecording, describeSkipped } from '../src/store';
import { snapshot } from './made';

describe('the connection', () => {
  it('is live only while valid snapshots arrive', () => {
    const of = new ConnectionMonitor(0);
    of.onSnapshot(1000);
    expect([of.tick(1000 + QUIET_MS - 1), of.connection.kind]).toEqual([false, 'live']);
    expect([of.tick(1000 + QUIET_MS), of.connection.kind]).toEqual([true, 'broken']);
    of.onSnapshot(5000);
    expect(of.connection.kind).toBe('live');
    expect(of.quiet_ms(5400)).toBe(400);
  });
  it('is waiting, not broken, before the first snapshot', () => {
    const of = new ConnectionMonitor(0);
    of.onDisconnect('no response', 10, false);
    expect(of.connection).toMatchObject({ kind: 'waiting', why: expect.stringContaining('no response') });
  });
  it('in playback does not depend on the stream', () => {
    const of = new ConnectionMonitor(0);
    of.playback();
    of.onDisconnect('the stream ended', 10, true);
    expect([of.connection.kind, of.quiet_ms(99_999), of.tick(99_999)]).toEqual(['playback', 0, false]);
  });
  it('stays broken after a failure of the page', () => {
    for (const first of ['live', 'playback', 'waiting'] as const) {
      const of = new ConnectionMonitor(0);
      if (first === 'live') of.onSnapshot(1);
      if (first === 'playback') of.playback();
      of.onCrash('x is undefined', 2);
      of.onSnapshot(3);
      of.playback();
      of.waiting('again');
      of.onDisconnect('the stream ended', 4, true);
      of.onCrash('another', 5);
      expect(of.connection, first).toEqual({ kind: 'broken', since: 2, why: 'x is undefined', reload: true });
      expect(of.hasCrashed()).toBe(true);
    }
  });
});

describe('the verdict', () => {
  const { verdict } = snapshot(1, 1000);
  it('is unknown after the stream has ended, except for earlier snapshots', () => {
    const broken = { kind: 'broken', since: 0, why: 'x', reload: false } as const;
    expect(displayedVerdict(verdict, { kind: 'live' }, false, 0).word).toBe('converged');
    expect(displayedVerdict(verdict, broken, false, 4000).word).toBe('unknown');
    expect(displayedVerdict(verdict, broken, true, 4000).word).toBe('converged');
  });
  it('is unknown after a failure of the page', () => {
    for (const isPast of [true, false])
      expect(displayedVerdict(verdict, { kind: 'broken', since: 0, why: 'x', reload: true }, isPast, 0)).toMatchObject({
        word: 'unknown',
        why: expect.stringContaining('Reload'),
      });
  });
});

describe('the guard', () => {
  const reported = (event: Event, more: object): string[] => {
    const [target, reasons] = [new EventTarget(), [] as string[]];
    onUncaughtError(target, (why) => reasons.push(why));
    target.dispatchEvent(Object.assign(event, more));
    return reasons;
  };
  it('reports uncaught errors and unhandled rejections', () => {
    expect(reported(new Event('error'), { message: 'Uncaught', error: new TypeError('of null') })).toEqual(['of null']);
    expect(reported(new Event('error'), { message: 'Script error.' })).toEqual(['Script error.']);
    expect(reported(new Event('unhandledrejection'), { reason: new Error('refused') })).toEqual(['refused']);
    expect(reported(new Event('unhandledrejection'), { reason: undefined })).toEqual(['an error without a message']);
  });
  it('ignores notifications of the browser', () => {
    expect(
      reported(new Event('error'), { message: 'ResizeObserver loop completed with undelivered notifications.' }),
    ).toEqual([]);
  });
  it('shortens messages', () => {
    expect([errorMessage('why'), errorMessage({}), errorMessage(new Error('x'.repeat(900))).length]).toEqual([
      'why',
      'an error without a message',
      200,
    ]);
  });
});

describe('a recording', () => {
  it('is stored completely or not at all', () => {
    expect((storeRecording([snapshot(1, 1000), snapshot(2, 2000)]) as Store).entries).toHaveLength(2);
    expect(
      storeRecording([snapshot(1, 1000), { ...snapshot(2, 2000), gateways: [null] } as unknown as MeshSnapshot]),
    ).toMatch(/^snapshot 2 cannot be processed/);
  });
});

describe('snapshots of a recording that are not stored', () => {
  it('are reported', () => {
    const of = (seed: number, seq: number): MeshSnapshot => ({
      ...snapshot(seq, seq * 500, undefined, undefined, { kind: 'simulated' }),
      source: { ...snapshot(1, 1).source, kind: 'simulated', viewer: null, seed },
    });
    const two = [of(1, 1), of(1, 2), of(2, 1), of(2, 2)];
    expect(describeSkipped(4, storeRecording(two) as Store)).toBe('');
    expect((storeRecording(two) as Store).entries.map(({ t_ms }) => t_ms)).toEqual([500, 1000, 1001, 1501]);
    expect(describeSkipped(5, storeRecording([of(1, 1), of(1, 2), of(1, 2), of(1, 1), of(1, 3)]) as Store)).toContain(
      'left out: 2.',
    );
    const short = new Store(2);
    two.forEach((one) => short.push(one));
    expect(describeSkipped(4, short)).toContain('its first 2 are left out');
  });
});
