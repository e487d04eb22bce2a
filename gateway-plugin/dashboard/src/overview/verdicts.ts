// The two verdicts: whether requests are served, and whether the mesh has converged. They are unknown without a current snapshot.
import type { Connection } from '../connection';
import { attr, el, fact, setFact } from '../dom';
import { count, duration, moment } from '../format';
import { explain } from '../glossary';
import type { Scene } from '../panel';
import type { VerdictView } from '../snapshot';
import { wordClass } from '../theme';
import { Card, unknown, type Answer } from './card';

export class Verdicts {
  private readonly facts = {
    connected: fact(explain('connected', 'Connected')),
    lag: fact(explain('lag', 'Largest lag')),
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
    this.serving.show(standing(snapshot.serving, connection, isPast, quiet_ms), past);
    this.mesh.show(standing(verdict, connection, isPast, quiet_ms), past);
    setFact(this.facts.connected, connected(verdict));
    attr(this.facts.connected.root, 'data-alarm', verdict.missing > 0 ? 'true' : null);
    setFact(this.facts.lag, ...lag(verdict));
    setFact(this.facts.converged, convergedTime(verdict, snapshot.t_ms));
  }
}

export function failed(why: string): string {
  return `This page has failed (${why}), and its content may be wrong. Reload it.`;
}

/** Returns the verdict to show. It is unknown after the stream has ended, except for earlier snapshots, and after a failure of the page. */
export function standing({ word, why }: { word: string; why: string }, connection: Connection, isPast: boolean, quiet_ms: number): Answer {
  if (connection.kind === 'broken' && connection.reload) return unknown(failed(connection.why));
  if (connection.kind === 'broken' && !isPast) return unknown(`Disconnected, last snapshot ${Math.floor(quiet_ms / 1000)} s ago: ${word}. ${why}`);
  return { word: wordClass(word), text: word.charAt(0).toUpperCase() + word.slice(1), why };
}

export function connected({ seen, missing }: VerdictView): string {
  return seen + missing === 0 ? '–' : `${seen} of ${seen + missing}`;
}

export function lag({ worst_lag_ops: updates, worst_lag_ms: ms }: VerdictView): [value: string, note: string] {
  if (updates === null) return ['unknown', ''];
  if (updates === 0) return ['none', ''];
  return [`${count(updates)} update${updates === 1 ? '' : 's'}`, ms === null ? '' : `for ${duration(ms)}`];
}

/** Returns the time for which the mesh has been converged, will need to converge, or has not been converged. */
export function convergedTime({ word, since_ms, converged_ms, eta_ms }: VerdictView, t_ms: number): string {
  if (word === 'converged') return `for ${duration(Math.max(0, t_ms - since_ms))}`;
  if (word === 'converging' && eta_ms !== null) return `in about ${duration(eta_ms)}`;
  return converged_ms === null ? 'not yet' : `${duration(Math.max(0, t_ms - converged_ms))} ago`;
}
