// The two verdict cards: whether requests are being served, and whether the gateways' replicas have converged.
import type { Connection } from '../connection';
import { el } from '../dom';
import { moment } from '../format';
import { explain } from '../glossary';
import type { Scene } from '../panel';
import type { Incident } from '../snapshot';
import { verdictClass } from '../theme';
import { Card, unknown, type Answer } from './card';

type Verdict = Pick<Answer, 'word' | 'why'>;

export class Verdicts {
  private readonly serving = new Card('serving', explain('serving', 'Are requests served?'));
  private readonly mesh = new Card('verdict', explain('mesh', 'Are the gateways in sync?'));
  readonly root = el('div', { class: 'cards' }, this.serving.root, this.mesh.root);

  waiting(why: string): void {
    for (const card of [this.serving, this.mesh]) card.show(unknown(why));
  }

  /** `listed` are the incidents that the page shows below the cards. */
  draw({ snapshot, cursor, connection, simulated, quiet_ms }: Scene, listed: Incident[]): void {
    const serving = withoutRepetition(snapshot.serving, listed);
    const verdict = withoutRepetition(snapshot.verdict, listed);
    const isPast = !cursor.live && connection.kind !== 'playback';
    const past = isPast ? moment(snapshot.t_ms, simulated) : null;
    this.serving.show(displayedVerdict(serving, connection, isPast, quiet_ms), past);
    this.mesh.show(displayedVerdict(verdict, connection, isPast, quiet_ms), past);
  }
}

/** Replaces the part of a verdict's reason that one of the `listed` incidents already says. */
function withoutRepetition({ word, why }: Verdict, listed: Incident[]): Verdict {
  const incident = listed.find(({ what }) => why.includes(what));
  return { word, why: incident ? why.replace(incident.what, 'see the incident below') : why };
}

export function crashMessage(why: string): string {
  return `This page crashed (${why}), and its content may be wrong. Reload it.`;
}

/**
 * Returns the verdict to display. While disconnected, the current verdict is unknown but past ones remain valid. After
 * the page has crashed, every verdict is unknown.
 */
export function displayedVerdict(
  { word, why }: Verdict,
  connection: Connection,
  isPast: boolean,
  quiet_ms: number,
): Answer {
  if (connection.kind === 'broken' && connection.reload) return unknown(crashMessage(connection.why));
  if (connection.kind === 'broken' && !isPast)
    return unknown(`Disconnected, last snapshot ${Math.floor(quiet_ms / 1000)} s ago: ${word}. ${why}`);
  return { word: verdictClass(word), text: word.charAt(0).toUpperCase() + word.slice(1), why };
}
