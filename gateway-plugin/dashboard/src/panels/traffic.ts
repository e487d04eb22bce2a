// Traffic by class, repair sessions, share of new ops, ops that wait.
import { CLASSES, type Rate } from '../derive';
import { el, fact, setText } from '../dom';
import { bytes, count, percent } from '../format';
import type { RepairView } from '../snapshot';
import { LinePlot, type LineSpec } from '../lineplot';
import { explain } from '../glossary';
import type { Scene } from '../panel';
import { pick, points, trailingRatio } from '../series';
import { TimePanel, type Seek } from '../timepanel';
import { key } from './matrix';

const LINES: LineSpec[] = [{ label: 'push', colour: 0 }, { label: 'control', colour: 1, dash: [2, 2] }, { label: 'repair', colour: 2, dash: [6, 3] }];
const RATIO_MS = 10_000;

export class Traffic extends TimePanel {
  private readonly byBytes = new LinePlot({ lines: LINES, height: 96, axis: false, least: 1000, value: (value) => (value === 0 ? '0' : `${bytes(value)}/s`) });
  private readonly byFrames = new LinePlot({ lines: LINES, height: 70, axis: false, least: 10, value: (value) => `${count(value)}${value === 0 ? '' : '/s'}` });
  private readonly ratio = new LinePlot({ lines: [{ label: 'useful', colour: 3, fill: true }], height: 58, axis: false, max: 1.02, value: (value) => (value === 0 || value === 0.5 || value === 1 ? percent(value) : '') });
  private readonly held = new LinePlot({ lines: [{ label: 'held', colour: 4, fill: true }], height: 50, axis: true, least: 5, value: (value) => (Number.isInteger(value) ? count(value) : '') });
  private readonly now = {
    push: fact(explain('push')), control: fact(explain('control')), repair: fact(explain('repair')), useful: fact(explain('useful', 'new updates')), held: fact(explain('waiting', 'waiting updates')),
  };
  private readonly sessions = {
    started: fact(explain('repair', 'repairs started')), done: fact('completed'), aborted: fact('aborted'), deferred: fact(explain('postponed')),
    segments: fact(explain('segment', 'new segments')), pulled: fact(explain('refetched')), mismatches: fact(explain('mismatch', 'mismatches')),
  };

  constructor(seek: Seek) {
    super('traffic', 'Repair and traffic', 'What the gateways send to each other: the sum over all gateways with reports, as a mean over 10 s.', seek);
    this.legend.append(key('series-1', 'push'), key('series-2-dashed', 'control'), key('series-3-dashed', 'repair'));
    const part = (name: string, plot: LinePlot): HTMLElement => el('div', { class: 'part' }, el('h3', {}, name), plot.root);
    this.plot.prepend(part('bytes sent', this.byBytes), part('messages sent', this.byFrames), part('share of received updates that were new', this.ratio), part('waiting updates', this.held));
    this.body.prepend(el('dl', { class: 'facts small' }, ...Object.values(this.now).map(({ root }) => root)));
    this.body.append(el('dl', { class: 'facts small', 'aria-label': 'Repair since the start of the gateways' }, ...Object.values(this.sessions).map(({ root }) => root)));
  }

  protected paint(scene: Scene): string | null {
    const { store, window, entry, snapshot } = scene;
    const width = this.plot.clientWidth;
    if (width === 0) return null;
    const list = points(store, window.from_ms, window.to_ms);
    if (!list.some(({ entry: at }) => at?.derived.traffic)) return 'Waiting for the second report of a gateway.';
    const times = list.map(({ t_ms }) => t_ms);
    const rates = (of: keyof Rate): (number | null)[][] => CLASSES.map((name) => pick(list, ({ derived }) => derived.traffic?.[name][of] ?? null));
    this.byBytes.draw(scene, width, times, rates('bytes'));
    this.byFrames.draw(scene, width, times, rates('frames'));
    const useful = trailingRatio(list, RATIO_MS, ({ derived }) => derived.applied ?? 0, ({ derived }) => (derived.applied ?? 0) + (derived.duplicate ?? 0));
    this.ratio.draw(scene, width, times, [useful]);
    this.held.draw(scene, width, times, [pick(list, ({ derived }) => derived.held)]);
    for (const name of CLASSES) {
      const rate = entry.derived.traffic?.[name];
      setText(this.now[name].value, rate ? `${bytes(rate.bytes)}/s, ${count(rate.frames)}/s` : '–');
    }
    const here = list.findIndex(({ entry: at }) => at === entry);
    setText(this.now.useful.value, percent(useful[here] ?? null));
    setText(this.now.held.value, count(entry.derived.held));
    this.total(snapshot.gateways.flatMap(({ repair }) => repair ?? []));
    return null;
  }

  private total(of: RepairView[]): void {
    const sum = (name: keyof RepairView): number => of.reduce((total, view) => total + view[name], 0);
    const text = (name: keyof RepairView): string => (of.length === 0 ? '–' : count(sum(name)));
    setText(this.sessions.started.value, text('started'));
    setText(this.sessions.done.value, text('done'));
    setText(this.sessions.aborted.value, text('aborted'));
    setText(this.sessions.deferred.value, text('deferred'));
    setText(this.sessions.segments.value, `${text('segments_new')} of ${text('segments')}`);
    setText(this.sessions.pulled.value, text('pulled_logs'));
    setText(this.sessions.mismatches.value, text('mismatches'));
    this.sessions.mismatches.root.dataset['alarm'] = String(sum('mismatches') > 0);
  }
}
