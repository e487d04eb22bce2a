import { describe, expect, it } from 'vitest';

import { Deriver } from '../src/derive';
import { coverage, snapshot, gateway, worker } from './made';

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
    expect(deriver.next(at(1, [100, null])).cutWorkers).toEqual([]);
    expect(deriver.next(at(2, [200, 50])).cutWorkers).toEqual(['w']);
    expect(deriver.next(at(3, [200, 50])).cutWorkers).toEqual([]);
  });
  it('do not result from a new incarnation', () => {
    const deriver = new Deriver();
    deriver.next(at(1, [100, 100]));
    expect(deriver.next(at(2, [300, 300], 2)).cutWorkers).toEqual([]);
  });
});
