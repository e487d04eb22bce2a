// Assigns gateways to the "lines" (rows and columns) of the replication lag matrix. In a large mesh, gateways in the
// same condition share a line, so that the exceptions stand out.
import { STALE_MS, isCurrent } from './order';
import type { MeshSnapshot } from './snapshot';
import { LINK } from './snapshot';

/** The most lines that a grouped matrix has. At this size, its numbers are still legible on a phone. */
export const LINES_MAX = 12;

/** A non-empty list of indices into `snapshot.gateways`. */
export type Line = number[];

/** Returns the lines in drawing order. Gateways share a line if they are in sync and have the same broken links. */
export function groupLines(snapshot: MeshSnapshot, order: number[]): Line[] {
  if (order.length <= LINES_MAX) return order.map((index) => [index]);

  const stateKey = (index: number): string =>
    snapshot.gateways[index]?.left ? 'left' : String(snapshot.gateways[index]?.group);
  const brokenLinksKey = (index: number): string =>
    isSilent(snapshot, index) ? 'silent' : order.filter((to) => isBroken(snapshot, index, to)).join();
  const exact = groupBy(order, (index) => `${stateKey(index)} ${brokenLinksKey(index)}`);
  if (exact.length <= LINES_MAX) return exact;

  // If there are still too many lines, ignore the links. As a last resort, merge the overflow into one line.
  const coarse = groupBy(order, stateKey);
  return coarse.length <= LINES_MAX ? coarse : [...coarse.slice(0, LINES_MAX - 1), coarse.slice(LINES_MAX - 1).flat()];
}

/**
 * Returns the pair of gateways that represents a cell: a broken link if there is one, and otherwise the link with the
 * highest lag. A healthy cell on the diagonal pairs its first gateway with itself.
 */
export function worstPair(snapshot: MeshSnapshot, rows: Line, columns: Line): [number, number] {
  const isDiagonal = rows === columns;
  let worst: [number, number] = [rows[0] ?? 0, columns[0] ?? 0];
  let worstScore = -1;

  for (const row of rows) {
    for (const column of columns) {
      const broken = isBroken(snapshot, row, column);
      if (isDiagonal && (!broken || isSilent(snapshot, row))) continue;

      const lag = snapshot.gateways[row]?.links[column]?.[LINK.lag_ops] ?? 0;
      const score = (broken ? Number.MAX_SAFE_INTEGER / 2 : 0) + lag;
      if (score > worstScore) {
        worst = [row, column];
        worstScore = score;
      }
    }
  }
  return worst;
}

/** Returns a label such as "gw-1 +5": the first gateway's name, and how many others share the line. */
export function lineName(snapshot: MeshSnapshot, line: Line): string {
  const name = snapshot.gateways[line[0] ?? 0]?.name ?? '';
  return line.length > 1 ? `${name} +${line.length - 1}` : name;
}

function isSilent({ gateways }: MeshSnapshot, index: number): boolean {
  return gateways[index]?.left === true || (gateways[index]?.age_ms ?? Infinity) > STALE_MS;
}

function isBroken({ gateways }: MeshSnapshot, row: number, column: number): boolean {
  return row !== column && !gateways[column]?.left && !isCurrent(gateways[row], gateways[row]?.links[column]);
}

function groupBy(order: number[], keyOf: (index: number) => string): Line[] {
  const lines = new Map<string, Line>();
  for (const index of order) {
    const key = keyOf(index);
    lines.set(key, [...(lines.get(key) ?? []), index]);
  }
  return [...lines.values()];
}
