// The words of the three answers: whether requests are served, whether the mesh has converged, and what it gains.
import type { Connection } from '../connection';
import { count, duration, wholePercent } from '../format';
import type { MeshSnapshot, ResultsView, VerdictView } from '../snapshot';
import { wordClass } from '../theme';
import { unknown, type Answer } from './card';

export function failed(why: string): string {
  return `This page has failed (${why}), and its content may be wrong. Reload it.`;
}

/** Returns the verdict to show. It is unknown after the stream has ended, except for earlier snapshots, and after a failure of the page. */
export function standing({ word, why }: { word: string; why: string }, connection: Connection, isPast: boolean, quiet_ms: number): Answer {
  if (connection.kind === 'broken' && connection.reload) return unknown(failed(connection.why));
  if (connection.kind === 'broken' && !isPast) return unknown(`Disconnected, last snapshot ${Math.floor(quiet_ms / 1000)} s ago: ${word}. ${why}`);
  return { word: wordClass(word), text: word.charAt(0).toUpperCase() + word.slice(1), why };
}

/** Returns the predicted gain in shadow mode, or else the cached share that was found through other gateways. */
export function gain({ results, models }: Pick<MeshSnapshot, 'results' | 'models'>): Answer {
  const shadow = shadowGain(results);
  if (shadow && !models.some(({ routing_mode }) => routing_mode === 'on')) return { word: 'gain', text: shadow.points, why: `Shadow mode: ${shadow.sentence}` };
  if (models.length > 0 && models.every(({ routing_mode }) => routing_mode === 'off')) return { word: 'unknown', text: 'Routing is off', why: 'The mesh selects no workers. Shadow mode shows what it would gain.' };
  if (results.through_mesh_share === null) return { word: 'unknown', text: 'Not measured', why: 'No worker has reported cached tokens in the last minute.' };
  return { word: 'gain', text: `${wholePercent(results.through_mesh_share)} of tokens`, why: 'were cache hits found only through other gateways' };
}

/** Returns what routing by the mesh would change; `null` outside shadow mode. */
export function shadowGain({ shadow_selected_share: selected, shadow_mesh_share: mesh }: ResultsView): { points: string; sentence: string } | null {
  if (selected === null || mesh === null) return null;
  // The difference of the rounded shares, so that the three numbers on the page add up.
  const points = Math.round(mesh * 100) - Math.round(selected * 100);
  return {
    points: `${points < 0 ? '−' : '+'}${Math.abs(points)} point${Math.abs(points) === 1 ? '' : 's'}`,
    sentence: `routing by the mesh would find ${wholePercent(mesh)} of the prompt tokens cached, instead of ${wholePercent(selected)}.`,
  };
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
