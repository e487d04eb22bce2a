// Opens the recordings that earlier releases wrote.
import { describe, expect, it } from 'vitest';

import version6 from '../../e2e/tests/released/a3c09970/recording.jsonl?raw';
import version7 from '../../e2e/tests/released/0.1.0/recording.jsonl?raw';
import { parseRecording, parseSnapshot, type MeshSnapshot } from '../src/snapshot';
import { VERSION } from '../src/snapshot.generated';
import { Store } from '../src/store';

function open(recording: string): MeshSnapshot[] {
  const snapshots = parseRecording(recording);
  if (typeof snapshots === 'string') throw new Error(snapshots);
  return snapshots;
}

const lastLine = version6.trimEnd().split('\n').at(-1)!;

describe('released recordings', () => {
  it.each([
    ['wrong_clock', version6],
    ['worker_down', version7],
  ])('open with every snapshot, up to the incident %s', (incident, recording) => {
    const snapshots = open(recording);
    const store = new Store();
    for (const snapshot of snapshots) store.push(snapshot);

    expect(store.entries).toHaveLength(recording.trimEnd().split('\n').length);
    expect(store.last()?.snapshot).toMatchObject({
      version: VERSION,
      incidents: [{ kind: incident }],
    });
    expect(snapshots.at(-1)?.tenants[0]?.name).toBe('team-a');
  });

  it('of version 6 are converted as in `covey-sim play`', () => {
    const { gateways, results } = open(lastLine)[0]!;

    expect(gateways[0]?.traffic).toEqual({ sent_bytes: 57_102, repair_bytes: 7_474 });
    expect(results.miss_causes).toMatchObject({ new: 1, unexpected: 0 });
    expect(gateways[2]?.health.condition).toBe('unknown');
  });

  it('of version 6 are validated too', () => {
    expect(parseSnapshot(lastLine.replace('"push"', '"other"'))).toContain('gateways[0].traffic.sent_bytes is not');
  });

  it('have a reason if their version is not supported', () => {
    const withVersion = (version: number) => parseSnapshot(lastLine.replace('"version":6', `"version":${version}`));

    expect(withVersion(99)).toContain('version 99 is from a later release');
    expect(withVersion(5)).toContain('version 5 is too old');
  });
});
