// The verdict with reason, source and age. An unknown verdict is grey, also after the stream has ended.
import { attr, el, fact, setText, svg } from '../dom';
import { age, count, duration, moment } from '../format';
import type { Connection } from '../connection';
import type { VerdictView } from '../snapshot';
import type { Scene } from '../panel';
import { wordClass } from '../theme';

const NAMES: Record<string, string> = {
  converged: 'Converged', converging: 'Converging', degraded: 'Degraded', diverged: 'Diverged', partitioned: 'Partitioned', unknown: 'Unknown',
};

/** Each verdict has a shape, so that it does not depend on colour. */
const SHAPES: Record<string, string> = {
  converged: 'M5 12.5l4.5 4.5L19 7.5',
  converging: 'M4 12h14M13 6.5l5.5 5.5-5.5 5.5',
  degraded: 'M12 4.5v9.5M12 18.2v.6',
  diverged: 'M5 9h14M5 15h14M15.5 4.5l-7 15',
  partitioned: 'M10 5H5.5v14H10M14 5h4.5v14H14',
  unknown: 'M8.5 9a3.5 3.5 0 1 1 5 3.2c-1 .5-1.5 1.1-1.5 2.3M12 18.3v.5',
};

export class Verdict {
  readonly root: HTMLElement;
  private readonly icon = svg('path', { d: SHAPES['unknown'], fill: 'none', stroke: 'currentColor', 'stroke-width': 2.6, 'stroke-linecap': 'round', 'stroke-linejoin': 'round' });
  private readonly word = el('span', { class: 'word' }, 'Unknown');
  private readonly why = el('p', { class: 'why' }, 'Waiting for the first snapshot.');
  private readonly past = el('span', { class: 'past', hidden: true });
  private readonly facts = {
    source: fact('Reported by'),
    age: fact('Age', 'Age of the last snapshot'),
    lag: fact('Largest lag', 'Largest number of ops that a gateway is missing from another one, and the time'),
    seen: fact('Gateways', 'Gateways with and without a recent exchange. Gateways that have left are not counted'),
    since: fact('Last converged', 'Time of the last verdict converged'),
    eta: fact('Converged in', 'While converging: estimate from the decrease of the lag'),
  };

  constructor() {
    const heading = el('h2', { class: 'verdict-word' }, el('span', { class: 'icon', 'aria-hidden': 'true' }, svg('svg', { viewBox: '0 0 24 24' }, this.icon)), this.word, this.past);
    const words = el('div', { class: 'words', role: 'status', 'aria-live': 'polite' }, heading, this.why);
    this.root = el('section', { id: 'verdict', class: 'verdict', 'aria-label': 'Verdict', 'data-word': 'unknown' },
      words, el('dl', { class: 'facts' }, ...Object.values(this.facts).map(({ root }) => root)));
  }

  private show(word: string, text: string, why: string): void {
    attr(this.root, 'data-word', word);
    attr(this.icon, 'd', SHAPES[word] ?? SHAPES['unknown'] ?? '');
    setText(this.word, text);
    setText(this.why, why);
  }

  waiting(why: string): void {
    this.past.hidden = true;
    this.show('unknown', 'Unknown', why);
  }

  /** The page has failed. */
  failed(why: string): void {
    attr(this.root, 'data-past', null);
    this.waiting(failed(why));
  }

  draw(scene: Scene): void {
    const { snapshot, cursor, connection, simulated, quiet_ms } = scene;
    const { verdict, source } = snapshot;
    const isPast = !cursor.live && connection.kind !== 'playback';
    const word = wordClass(verdict.word);
    const shown = standing(verdict, connection, isPast, quiet_ms);
    this.show(shown.word, shown.text, shown.why);
    this.past.hidden = !isPast;
    setText(this.past, isPast ? `at ${moment(snapshot.t_ms, simulated)}, in the past` : '');
    attr(this.root, 'data-past', isPast ? 'true' : null);
    setText(this.facts.source.value, source.viewer ?? (simulated ? 'the simulator' : 'all gateways'));
    this.tick(scene);
    setText(this.facts.lag.value, lag(verdict.worst_lag_ops, verdict.worst_lag_ms));
    setText(this.facts.seen.value, verdict.missing > 0 ? `${verdict.seen} connected, ${verdict.missing} missing` : `${verdict.seen} connected`);
    attr(this.facts.seen.root, 'data-alarm', verdict.missing > 0 ? 'true' : null);
    setText(this.facts.since.value, equal(snapshot.t_ms, word, verdict.since_ms, verdict.converged_ms));
    setText(this.facts.eta.value, word !== 'converging' ? '–' : verdict.eta_ms === null ? 'the lag does not decrease' : `about ${duration(verdict.eta_ms)}`);
  }

  /** Ages that grow without a snapshot. */
  tick({ connection, quiet_ms, snapshot, cursor, simulated }: Scene): void {
    const isNow = connection.kind !== 'playback' && cursor.live;
    const text = isNow ? age(quiet_ms) : moment(snapshot.t_ms, simulated);
    setText(this.facts.age.value, text);
    const name = this.facts.age.root.firstElementChild;
    if (name) setText(name, isNow ? 'Age' : 'Moment');
    if (connection.kind === 'broken' && cursor.live) setText(this.why, standing(snapshot.verdict, connection, false, quiet_ms).why);
  }
}

function failed(why: string): string {
  return `This page has failed (${why}), and its content may be wrong. Reload it.`;
}

/** Returns the verdict to show. It is unknown after the stream has ended, except for earlier snapshots, and after a failure of the page. */
export function standing(verdict: VerdictView, connection: Connection, isPast: boolean, quiet_ms: number): { word: string; text: string; why: string } {
  if (connection.kind === 'broken' && connection.reload) return { word: 'unknown', text: 'Unknown', why: failed(connection.why) };
  if (connection.kind === 'broken' && !isPast) return { word: 'unknown', text: 'Unknown', why: `Disconnected, last snapshot ${Math.floor(quiet_ms / 1000)} s ago: ${verdict.word}. ${verdict.why}` };
  return { word: wordClass(verdict.word), text: NAMES[verdict.word] ?? verdict.word, why: verdict.why };
}

function lag(ops: number | null, ms: number | null): string {
  if (ops === null) return 'unknown';
  if (ops === 0) return 'none';
  return `${count(ops)} op${ops === 1 ? '' : 's'}${ms === null ? '' : `, ${duration(ms)}`}`;
}

function equal(t_ms: number, word: string, since_ms: number, converged_ms: number | null): string {
  if (word === 'converged') return `now, for ${duration(Math.max(0, t_ms - since_ms))}`;
  return converged_ms === null ? 'never' : `${duration(Math.max(0, t_ms - converged_ms))} ago`;
}
