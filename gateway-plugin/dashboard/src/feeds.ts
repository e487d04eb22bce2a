// Text for the feed of a worker: subscribers, state and delay.
import { count, duration } from './format';
import type { FeedView } from './snapshot';

export interface FeedWords {
  /** A shape, because states must not depend on colour, and the name. */
  state: string;
  owner: string;
  standby: string;
  lag: string;
  /** Name of the state in the style sheet. */
  mark: 'exact' | 'gap' | 'bootstrapping' | 'stale' | 'unknown';
  about: string;
}

const SHAPES = { exact: '●', gap: '◐', bootstrapping: '○', stale: '✕', unknown: '–' };

/** Older snapshots, workers without subscribers and new states are `unknown`. */
export function feedWords(feed: FeedView | null | undefined): FeedWords {
  if (!feed) return { state: `${SHAPES.unknown} unknown`, owner: '–', standby: '–', lag: '–', mark: 'unknown', about: 'No gateway reads events of this worker' };
  const mark = isState(feed.state) ? feed.state : 'unknown';
  const since = feed.for_ms === null ? '' : ` for ${duration(feed.for_ms)}`;
  const stored = feed.stored_blocks === null ? '' : `, ${count(feed.stored_blocks)} blocks${feed.is_complete === false ? ' or more' : ''} by its events`;
  const at = feed.position === null ? '' : `, batch ${feed.position}`;
  const age = feed.age_ms === null ? ', without a subscriber' : `, reported ${duration(feed.age_ms)} ago`;
  return {
    state: `${SHAPES[mark]} ${mark}`, owner: names(feed.publishers), standby: names(feed.standbys), lag: feed.lag_ms === null ? '–' : duration(feed.lag_ms), mark,
    about: `${mark}${since}${stored}${at}${age}`,
  };
}

function isState(word: string): word is FeedWords['mark'] {
  return Object.hasOwn(SHAPES, word);
}

function names(of: string[]): string {
  return of.length === 0 ? 'none' : of.join(', ');
}
