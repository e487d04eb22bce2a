// The three measurements that lead the convergence page: propagation delay, mesh traffic and the last recovery.
import { el, fact, factList, setFact, setText } from '../dom';
import { byteRate, duration, durationTick } from '../format';
import { TERMS } from '../glossary';
import { DASH, type ChartSpec } from '../overview/chart';
import { Panel, type Scene } from '../panel';
import type { Entry } from '../store';

/** Formats a propagation delay. Gateways count whole milliseconds, up to the last bound of their histogram. */
export function describeDelay(ms: number | null, { snapshot }: Entry): string {
  if (ms === 0) return `< ${duration(1)}`;
  return ms === snapshot.propagation_bounds_ms.at(-1) ? `≥ ${duration(ms)}` : duration(ms);
}

export const MESH_CHARTS: ChartSpec[] = [
  {
    id: 'propagation',
    title: 'Propagation delay',
    hint: TERMS.propagation,
    window: '10 s window',
    format: describeDelay,
    formatTick: durationTick,
    softMax: 10,
    lines: [
      { label: 'p50', colour: 0, fill: true, value: ({ snapshot }) => snapshot.network.propagation_p50_ms },
      { label: 'p99', colour: 3, dash: DASH, value: ({ snapshot }) => snapshot.network.propagation_p99_ms },
    ],
    note: ({ network }) => (network.propagation_p50_ms === null ? 'no recent updates' : 'until a peer has an update'),
  },
  {
    id: 'traffic',
    title: 'Mesh traffic',
    hint: TERMS['mesh traffic'],
    window: '10 s window',
    format: byteRate,
    formatTick: byteRate,
    softMax: 1000,
    lines: [
      { label: 'sent per gateway', colour: 0, fill: true, value: ({ snapshot }) => snapshot.network.sent_bytes_per_s },
      {
        label: 'of which repair',
        colour: 3,
        dash: DASH,
        isOptional: true,
        value: ({ snapshot }) => snapshot.network.repair_bytes_per_s,
      },
    ],
  },
];

export class Recovery extends Panel {
  private readonly recovery = fact('back in sync within');
  private readonly disruption = fact('whole disruption');
  private readonly facts = factList({ class: 'facts' }, [this.recovery, this.disruption]);
  private readonly note = el('p', { class: 'quiet' });

  constructor() {
    super('recovery', 'Last recovery', TERMS.recovery);
    this.body.append(el('div', { class: 'readouts' }, this.facts), this.note);
  }

  protected paint({ snapshot }: Scene): null {
    const { last_recovery: last, disrupted_ms } = snapshot.network;
    setText(this.legend, last ? `${duration(last.age_ms)} ago` : '');
    // A recovery is timed by snapshots, so milliseconds would be false precision.
    setFact(this.recovery, duration(last && Math.round(last.duration_ms / 100) * 100));
    setFact(this.disruption, duration(last?.disrupted_ms ?? null));

    let note = last ? 'Measured from the end of the fault.' : 'No disruption has been observed.';
    if (disrupted_ms !== null) note = `The current disruption has lasted ${duration(disrupted_ms)}.`;
    setText(this.note, note);
    this.note.classList.toggle('ongoing', disrupted_ms !== null);
    return null;
  }
}
