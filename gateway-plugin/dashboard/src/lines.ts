// The rows and columns of the matrix. In a large mesh, gateways in the same condition share one, so that the exceptions stand out.
import { STALE_MS, isCurrent } from './order';
import type { MeshSnapshot } from './snapshot';

/** Largest number of lines of a grouped matrix. Their numbers are still legible on a phone. */
export const LINES_MAX = 12;

/** Positions in `snapshot.gateways`; at least one. */
export type Line = number[];

/** Returns the lines in the order of drawing. Gateways share one if they have the same state group and the same broken links. */
export function groupLines(snapshot: MeshSnapshot, order: number[]): Line[] {
  if (order.length <= LINES_MAX) return order.map((at) => [at]);
  const state = (at: number): string => (snapshot.gateways[at]?.left ? 'left' : String(snapshot.gateways[at]?.group));
  const links = (at: number): string => (isSilent(snapshot, at) ? 'silent' : order.filter((to) => isBroken(snapshot, at, to)).join());
  const exact = groupBy(order, (at) => `${state(at)} ${links(at)}`);
  if (exact.length <= LINES_MAX) return exact;
  const coarse = groupBy(order, state);
  return coarse.length <= LINES_MAX ? coarse : [...coarse.slice(0, LINES_MAX - 1), coarse.slice(LINES_MAX - 1).flat()];
}

/** Returns the pair that a cell shows: the worst link from its row to its column. A healthy cell of the diagonal shows one gateway. */
export function worstPair(snapshot: MeshSnapshot, rows: Line, columns: Line): [number, number] {
  let worst: [number, number] = [rows[0] ?? 0, columns[0] ?? 0];
  let most = -1;
  for (const row of rows) {
    for (const column of columns) {
      const broken = isBroken(snapshot, row, column);
      if (rows === columns && (!broken || isSilent(snapshot, row))) continue;
      const badness = (broken ? Number.MAX_SAFE_INTEGER / 2 : 0) + (snapshot.gateways[row]?.sees[column]?.[2] ?? 0);
      if (badness > most) [worst, most] = [[row, column], badness];
    }
  }
  return worst;
}

/** Returns the name of its first gateway, and the number of the others. */
export function lineName(snapshot: MeshSnapshot, line: Line): string {
  const name = snapshot.gateways[line[0] ?? 0]?.name ?? '';
  return line.length > 1 ? `${name} +${line.length - 1}` : name;
}

function isSilent({ gateways }: MeshSnapshot, at: number): boolean {
  return gateways[at]?.left === true || (gateways[at]?.age_ms ?? Infinity) > STALE_MS;
}

function isBroken({ gateways }: MeshSnapshot, row: number, column: number): boolean {
  return row !== column && !gateways[column]?.left && !isCurrent(gateways[row], gateways[row]?.sees[column]);
}

function groupBy(order: number[], keyOf: (at: number) => string): Line[] {
  const lines = new Map<string, Line>();
  for (const at of order) {
    const key = keyOf(at);
    lines.set(key, [...(lines.get(key) ?? []), at]);
  }
  return [...lines.values()];
}
