// Reads and writes the URL fragment, which holds a page, a time or both: `#/workers`, `#t=12.5` or `#/workers?t=12.5`.

export const PAGES = ['overview', 'convergence', 'workers', 'tenants', 'requests'] as const;
export type PageName = (typeof PAGES)[number];

export interface Route {
  page: PageName;
  /** Seconds since the start of a recording, or a Unix timestamp for a live stream. */
  time: { t_s: number } | { at_ms: number } | null;
}

/** Parses a fragment. An unknown page falls back to the overview. */
export function readRoute(hash: string): Route {
  const name = /^#\/(\w+)/.exec(hash)?.[1];
  const page = PAGES.find((known) => known === name) ?? 'overview';

  const match = /[#?&](t|at)=(-?\d+(?:\.\d+)?)$/.exec(hash);
  if (!match) return { page, time: null };
  const value = Number(match[2]);
  return { page, time: match[1] === 't' ? { t_s: value } : { at_ms: value } };
}

export function writeRoute({ page, time }: Route): string {
  const parts = page === 'overview' ? [] : [`/${page}`];
  if (time) parts.push('t_s' in time ? `t=${time.t_s}` : `at=${time.at_ms}`);
  return parts.length === 0 ? '' : `#${parts.join('?')}`;
}
