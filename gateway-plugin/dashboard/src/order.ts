// Order of gateways, and state of their links.
import type { LinkView, GatewayView, MeshSnapshot } from './snapshot';

const names = new Intl.Collator('en', { numeric: true });

/** Returns the positions in `gateways` in the order of drawing: state groups by size, gateways with an unknown state, gateways that
 * have left. */
export function order(gateways: Pick<GatewayView, 'name' | 'group' | 'left'>[]): number[] {
  const rank = (at: number): number => {
    const gateway = gateways[at];
    if (!gateway || gateway.left) return Number.MAX_SAFE_INTEGER;
    return gateway.group ?? Number.MAX_SAFE_INTEGER - 1;
  };
  return gateways.map((_, at) => at).sort((a, b) => rank(a) - rank(b) || names.compare(gateways[a]?.name ?? '', gateways[b]?.name ?? ''));
}

/** Milliseconds without an exchange after which a connected peer is unreachable. There is one exchange every 250 ms. */
export const UNREACHABLE_MS = 1200;
/** Largest age of a usable report. */
export const STALE_MS = 3000;

export type Link = 'both' | 'out' | 'in' | 'none' | 'unknown';

/** Returns the state of a link. `out`: only the row can send. `in`: only the column can send. `unknown`: a recent report is missing. */
export function link(snapshot: MeshSnapshot, row: number, column: number): Link {
  const [one, other] = [snapshot.gateways[row], snapshot.gateways[column]];
  const there = reaches(one, column);
  const back = reaches(other, row);
  if (there === null || back === null) return 'unknown';
  if (there && back) return 'both';
  if (there) return 'out';
  return back ? 'in' : 'none';
}

/** Returns whether a gateway is connected without recent exchanges. */
export function isUnreachable(cell: LinkView | null | undefined): boolean {
  return !!cell && cell[0] && (cell[1] ?? 0) > UNREACHABLE_MS;
}

/** Returns whether a cell is up to date. */
export function isCurrent(row: GatewayView | undefined, cell: LinkView | null | undefined): boolean {
  return !!row && !!cell && row.age_ms !== null && row.age_ms <= STALE_MS && cell[0] && !isUnreachable(cell);
}

function reaches(from: GatewayView | undefined, to: number): boolean | null {
  const cell: LinkView | null | undefined = from?.sees[to];
  if (!from || !cell || from.age_ms === null || from.age_ms > STALE_MS) return null;
  return cell[0];
}
