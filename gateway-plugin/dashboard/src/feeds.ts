// Describes a worker's feed (its stream of KV events): the state, the subscribed gateways and the delay.
import { count, duration } from './format';
import type { FeedView } from './snapshot';

export interface FeedDescription {
  /** The state's name, preceded by a symbol so that the meaning does not depend on colour. */
  state: string;
  /** The gateways that publish the events to the mesh. */
  owner: string;
  standby: string;
  lag: string;
  /** The state's name in the style sheet. */
  mark: 'exact' | 'gap' | 'bootstrapping' | 'stale' | 'unknown';
  /** A one-line summary of the latest report. */
  about: string;
}

const SHAPES = { exact: '●', gap: '◐', bootstrapping: '○', stale: '✕', unknown: '–' };

/** Formats a feed for display. A missing feed, or a state from a newer gateway version, is shown as `unknown`. */
export function describeFeed(feed: FeedView | null | undefined): FeedDescription {
  if (!feed)
    return {
      state: `${SHAPES.unknown} unknown`,
      owner: '–',
      standby: '–',
      lag: '–',
      mark: 'unknown',
      about: 'No gateway receives KV events from this worker',
    };

  const mark = isState(feed.state) ? feed.state : 'unknown';
  const since = feed.for_ms === null ? '' : ` for ${duration(feed.for_ms)}`;
  const stored =
    feed.stored_blocks === null
      ? ''
      : `, ${count(feed.stored_blocks)} blocks${feed.is_complete === false ? ' or more' : ''} cached`;
  const batch = feed.position === null ? '' : `, batch ${feed.position}`;
  const age = feed.age_ms === null ? ', without a subscriber' : `, reported ${duration(feed.age_ms)} ago`;

  return {
    state: `${SHAPES[mark]} ${mark}`,
    owner: nameList(feed.publishers),
    standby: nameList(feed.standbys),
    lag: feed.lag_ms === null ? '–' : duration(feed.lag_ms),
    mark,
    about: `${mark}${since}${stored}${batch}${age}`,
  };
}

function isState(word: string): word is FeedDescription['mark'] {
  return Object.hasOwn(SHAPES, word);
}

function nameList(names: string[]): string {
  return names.length === 0 ? 'none' : names.join(', ');
}
