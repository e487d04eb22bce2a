// The mesh traffic panel: bytes and messages by traffic class, the fraction of received updates that were new, the
// updates waiting to be applied, and the repair (anti-entropy) counters.
import { TRAFFIC_CLASSES, type Rate } from '../derive';
import { el, fact, factList, setText } from '../dom';
import { bytes, count, percent } from '../format';
import { explain } from '../glossary';
import { legendKey } from '../legend';
import { LinePlot, type LineSpec } from '../lineplot';
import type { Scene } from '../panel';
import { timePoints, trailingRatio, valuesAt } from '../series';
import type { RepairView } from '../snapshot';
import { TimePanel, type Seek } from '../timepanel';

const LINES: LineSpec[] = [
  { label: 'push', colour: 0 },
  { label: 'control', colour: 1, dash: [2, 2] },
  { label: 'repair', colour: 2, dash: [6, 3] },
];
/** The sliding window for the fraction of new updates. */
const RATIO_MS = 10_000;

export class Traffic extends TimePanel {
  private readonly bytesPlot = new LinePlot({
    lines: LINES,
    height: 96,
    hasTimeAxis: false,
    softMax: 1000,
    formatTick: (value) => (value === 0 ? '0' : `${bytes(value)}/s`),
  });
  private readonly messagesPlot = new LinePlot({
    lines: LINES,
    height: 70,
    hasTimeAxis: false,
    softMax: 10,
    formatTick: (value) => `${count(value)}${value === 0 ? '' : '/s'}`,
  });
  private readonly newUpdatesPlot = new LinePlot({
    lines: [{ label: 'useful', colour: 3, fill: true }],
    height: 58,
    hasTimeAxis: false,
    max: 1.02,
    formatTick: (value) => (value === 0 || value === 0.5 || value === 1 ? percent(value) : ''),
  });
  private readonly waitingPlot = new LinePlot({
    lines: [{ label: 'held', colour: 4, fill: true }],
    height: 50,
    hasTimeAxis: true,
    softMax: 5,
    formatTick: (value) => (Number.isInteger(value) ? count(value) : ''),
  });
  private readonly currentFacts = {
    push: fact(explain('push')),
    control: fact(explain('control')),
    repair: fact(explain('repair')),
    useful: fact(explain('useful', 'new updates')),
    held: fact(explain('waiting', 'waiting updates')),
  };
  private readonly repairFacts = {
    started: fact(explain('repair', 'repairs started')),
    done: fact('completed'),
    aborted: fact('aborted'),
    deferred: fact(explain('postponed')),
    segments: fact(explain('segment', 'new segments')),
    pulled: fact(explain('refetched')),
    mismatches: fact(explain('mismatch', 'mismatches')),
  };

  constructor(seek: Seek) {
    super(
      'traffic',
      'Repair and traffic',
      'Traffic between gateways, summed over all that report and averaged over 10 s.',
      seek,
    );
    this.legend.append(
      legendKey('series-1', 'push'),
      legendKey('series-2-dashed', 'control'),
      legendKey('series-3-dashed', 'repair'),
    );

    const titled = (name: string, plot: LinePlot): HTMLElement =>
      el('div', { class: 'part' }, el('h3', {}, name), plot.root);
    this.plot.prepend(
      titled('bytes sent', this.bytesPlot),
      titled('messages sent', this.messagesPlot),
      titled('fraction of received updates that were new', this.newUpdatesPlot),
      titled('waiting updates', this.waitingPlot),
    );

    this.body.prepend(factList({ class: 'facts small' }, Object.values(this.currentFacts)));
    this.body.append(
      factList(
        { class: 'facts small', 'aria-label': 'Repairs since the gateways started' },
        Object.values(this.repairFacts),
      ),
    );
  }

  /** Draws the four plots over the visible time range, and shows their values at the cursor. */
  protected paint(scene: Scene): string | null {
    const { store, window, entry, snapshot } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;

    const points = timePoints(store, window.from_ms, window.to_ms);
    if (!points.some(({ entry: pointEntry }) => pointEntry?.derived.traffic))
      return "Waiting for a gateway's second report.";

    const times = points.map(({ t_ms }) => t_ms);
    const rates = (unit: keyof Rate): (number | null)[][] =>
      TRAFFIC_CLASSES.map((name) => valuesAt(points, ({ derived }) => derived.traffic?.[name][unit] ?? null));
    this.bytesPlot.draw(scene, width, times, rates('bytes'));
    this.messagesPlot.draw(scene, width, times, rates('frames'));

    const newFractions = trailingRatio(
      points,
      RATIO_MS,
      ({ derived }) => derived.applied ?? 0,
      ({ derived }) => (derived.applied ?? 0) + (derived.duplicate ?? 0),
    );
    this.newUpdatesPlot.draw(scene, width, times, [newFractions]);
    this.waitingPlot.draw(scene, width, times, [valuesAt(points, ({ derived }) => derived.held)]);

    for (const name of TRAFFIC_CLASSES) {
      const rate = entry.derived.traffic?.[name];
      setText(this.currentFacts[name].value, rate ? `${bytes(rate.bytes)}/s, ${count(rate.frames)}/s` : '–');
    }
    const cursorIndex = points.findIndex(({ entry: pointEntry }) => pointEntry === entry);
    setText(this.currentFacts.useful.value, percent(newFractions[cursorIndex] ?? null));
    setText(this.currentFacts.held.value, count(entry.derived.held));
    this.showRepairTotals(snapshot.gateways.flatMap(({ repair }) => repair ?? []));
    return null;
  }

  /** Shows the repair counters summed over all gateways. Any mismatch indicates a bug, and is highlighted. */
  private showRepairTotals(counters: RepairView[]): void {
    const sum = (name: keyof RepairView): number => counters.reduce((total, view) => total + view[name], 0);
    const formatSum = (name: keyof RepairView): string => (counters.length === 0 ? '–' : count(sum(name)));

    setText(this.repairFacts.started.value, formatSum('started'));
    setText(this.repairFacts.done.value, formatSum('done'));
    setText(this.repairFacts.aborted.value, formatSum('aborted'));
    setText(this.repairFacts.deferred.value, formatSum('deferred'));
    setText(this.repairFacts.segments.value, `${formatSum('segments_new')} of ${formatSum('segments')}`);
    setText(this.repairFacts.pulled.value, formatSum('pulled_logs'));
    setText(this.repairFacts.mismatches.value, formatSum('mismatches'));
    this.repairFacts.mismatches.root.dataset['alarm'] = String(sum('mismatches') > 0);
  }
}
