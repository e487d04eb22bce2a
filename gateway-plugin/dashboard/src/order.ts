// The display order of gateways, and the state of the links between them.
import type { GatewayView, LinkView, MeshSnapshot } from './snapshot';
import { LINK } from './snapshot';

/** Compares names in natural order, so that `gw-2` comes before `gw-10`. */
export const compareNames = new Intl.Collator('en', { numeric: true }).compare;

/**
 * Returns the gateway indices in display order: groups of in-sync gateways from largest to smallest, then gateways in
 * an unknown state, and then those that left. Ties are sorted by name.
 */
export function displayOrder(gateways: Pick<GatewayView, 'name' | 'group' | 'left'>[]): number[] {
  const sortKey = (index: number): number => {
    const gateway = gateways[index];
    if (!gateway || gateway.left) return Number.MAX_SAFE_INTEGER;
    return gateway.group ?? Number.MAX_SAFE_INTEGER - 1;
  };
  return gateways
    .map((_, index) => index)
    .sort((a, b) => sortKey(a) - sortKey(b) || compareNames(gateways[a]?.name ?? '', gateways[b]?.name ?? ''));
}

/** A connected peer counts as unreachable after this long without a message. */
export const UNREACHABLE_MS = 1200;
/** The maximum age of a usable report. */
export const STALE_MS = 3000;

/** `out`: only the row's gateway can send. `in`: only the column's can. `unknown`: a fresh report is missing. */
export type LinkState = 'both' | 'out' | 'in' | 'none' | 'unknown';

/** Combines what the gateways at both ends report about their link. */
export function linkState(snapshot: MeshSnapshot, row: number, column: number): LinkState {
  const outbound = isConnected(snapshot.gateways[row], column);
  const inbound = isConnected(snapshot.gateways[column], row);

  if (outbound === null || inbound === null) return 'unknown';
  if (outbound && inbound) return 'both';
  if (outbound) return 'out';
  return inbound ? 'in' : 'none';
}

/** Returns whether a gateway's report is missing or too old to trust. */
export function isStale({ age_ms }: GatewayView): boolean {
  return age_ms === null || age_ms > STALE_MS;
}

/** Returns whether a link is nominally connected, but has gone silent. */
export function isUnreachable(link: LinkView | null | undefined): boolean {
  if (!link) return false;
  return link[LINK.linked] && (link[LINK.last_seen_ms] ?? 0) > UNREACHABLE_MS;
}

/** Returns whether a link's numbers are up to date: the link works, and the gateway's report is fresh. */
export function isCurrent(gateway: GatewayView | undefined, link: LinkView | null | undefined): boolean {
  if (!gateway || !link) return false;
  return !isStale(gateway) && link[LINK.linked] && !isUnreachable(link);
}

/** Returns whether a gateway reports a connection to the one at index `to`, or `null` if that is unknown. */
function isConnected(from: GatewayView | undefined, to: number): boolean | null {
  if (!from || isStale(from)) return null;
  return from.links[to]?.[LINK.linked] ?? null;
}
