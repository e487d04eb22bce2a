// The display order of gateways.
import type { GatewayView } from './snapshot';

/** Compares names in natural order, so that `gw-2` comes before `gw-10`. */
export const compareNames = new Intl.Collator('en', { numeric: true }).compare;

/** Compares gateways by zone. Those without one come last. */
export function compareZones(one: Pick<GatewayView, 'zone'>, other: Pick<GatewayView, 'zone'>): number {
  return Number(!one.zone) - Number(!other.zone) || compareNames(one.zone ?? '', other.zone ?? '');
}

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
