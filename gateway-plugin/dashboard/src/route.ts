// Reads and writes the URL fragment, which holds a page and what it shows: `#/workers`, `#t=12.5`, `#/workers?t=12.5` or
// `#/requests?id=turn-2`.

export const PAGES = ['overview', 'convergence', 'workers', 'tenants', 'requests'] as const;
export type PageName = (typeof PAGES)[number];

export interface Route {
  page: PageName;
  /** Seconds since the start of a recording, or a Unix timestamp for a live stream. */
  time: { t_s: number } | { at_ms: number } | null;
  /** The ID of the request that the Requests page explains. */
  request?: string | undefined;
}

/** Parses a fragment. An unknown page falls back to the overview. */
export function readRoute(hash: string): Route {
  const name = /^#\/(\w+)/.exec(hash)?.[1];
  const route: Route = { page: PAGES.find((known) => known === name) ?? 'overview', time: null };

  const match = /[#?&](t|at)=(-?\d{1,15}(?:\.\d+)?)$/.exec(hash);
  if (match) route.time = match[1] === 't' ? { t_s: Number(match[2]) } : { at_ms: Number(match[2]) };

  const request = new URLSearchParams(hash.split('?')[1]).get('id');
  if (request) route.request = request;
  return route;
}

export function writeRoute({ page, time, request }: Route): string {
  const parameters = [];
  if (request !== undefined) parameters.push(`id=${encodeURIComponent(request)}`);
  if (time) parameters.push('t_s' in time ? `t=${time.t_s}` : `at=${time.at_ms}`);

  const parts = [page === 'overview' ? '' : `/${page}`, parameters.join('&')].filter((part) => part !== '');
  return parts.length === 0 ? '' : `#${parts.join('?')}`;
}

/** Changes some parts of the current URL, without adding to the browser's history. */
export function updateRoute(changes: Partial<Route>): void {
  const hash = writeRoute({ ...readRoute(location.hash), ...changes });
  if (location.hash !== hash) history.replaceState(null, '', hash === '' ? location.pathname + location.search : hash);
}
