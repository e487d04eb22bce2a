// The two verdict cards: whether requests are being served, and whether the gateways' replicas have converged.
import type { Connection } from '../connection';
import { attr, el, fact, setFact } from '../dom';
import { count, duration, moment, pluralize } from '../format';
import { explain } from '../glossary';
import type { Scene } from '../panel';
import type { VerdictView } from '../snapshot';
import { verdictClass } from '../theme';
import { Card, unknown, type Answer } from './card';

export class Verdicts {
  private readonly facts = {
    connected: fact(explain('connected', 'Connected')),
    lag: fact(explain('lag', 'Max lag')),
    converged: fact('Converged'),
  };
  private readonly serving = new Card('serving', explain('serving', 'Are requests served?'));
  private readonly mesh = new Card('verdict', explain('mesh', 'Has the mesh converged?'), Object.values(this.facts));
  readonly root = el('div', { class: 'cards' }, this.serving.root, this.mesh.root);

  waiting(why: string): void {
    for (const card of [this.serving, this.mesh]) card.show(unknown(why));
  }

  draw({ snapshot, cursor, connection, simulated, quiet_ms }: Scene): void {
    const { verdict } = snapshot;
    const isPast = !cursor.live && connection.kind !== 'playback';
    const past = isPast ? moment(snapshot.t_ms, simulated) : null;
    this.serving.show(displayedVerdict(snapshot.serving, connection, isPast, quiet_ms), past);
    this.mesh.show(displayedVerdict(verdict, connection, isPast, quiet_ms), past);

    setFact(this.facts.connected, connected(verdict));
    attr(this.facts.connected.root, 'data-alarm', verdict.missing > 0 ? 'true' : null);
    setFact(this.facts.lag, ...lag(verdict));
    setFact(this.facts.converged, convergedTime(verdict, snapshot.t_ms));
  }
}

export function crashMessage(why: string): string {
  return `This page crashed (${why}), and its content may be wrong. Reload it.`;
}

/**
 * Returns the verdict to display. While disconnected, the current verdict is unknown but past ones remain valid. After
 * the page has crashed, every verdict is unknown.
 */
export function displayedVerdict(
  { word, why }: { word: string; why: string },
  connection: Connection,
  isPast: boolean,
  quiet_ms: number,
): Answer {
  if (connection.kind === 'broken' && connection.reload) return unknown(crashMessage(connection.why));
  if (connection.kind === 'broken' && !isPast)
    return unknown(`Disconnected, last snapshot ${Math.floor(quiet_ms / 1000)} s ago: ${word}. ${why}`);
  return { word: verdictClass(word), text: word.charAt(0).toUpperCase() + word.slice(1), why };
}

export function connected({ seen, missing }: VerdictView): string {
  return seen + missing === 0 ? '–' : `${seen} of ${seen + missing}`;
}

export function lag({ worst_lag_ops: updates, worst_lag_ms: ms }: VerdictView): [value: string, note: string] {
  if (updates === null) return ['unknown', ''];
  if (updates === 0) return ['none', ''];
  return [`${count(updates)} ${pluralize(updates, 'update')}`, ms === null ? '' : `for ${duration(ms)}`];
}

/** Says how long the mesh has been converged, when it is expected to converge, or when it last was. */
export function convergedTime({ word, since_ms, converged_ms, eta_ms }: VerdictView, t_ms: number): string {
  if (word === 'converged') return `for ${duration(Math.max(0, t_ms - since_ms))}`;
  if (word === 'converging' && eta_ms !== null) return `in about ${duration(eta_ms)}`;
  return converged_ms === null ? 'not yet' : `${duration(Math.max(0, t_ms - converged_ms))} ago`;
}
