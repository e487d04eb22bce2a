// Derives what the page needs from a snapshot after the store has dropped its tables, or from several snapshots.
//
// A worker's "coverage" is the set of blocks that a replica believes it has cached. When the cache is full, the replica
// makes a "cut": it raises the worker's "watermark", and drops all blocks last used before that time.
import { healthByName, type GatewayHealth } from './convergence/health';
import { COVERAGE, type CoverageView, type MeshSnapshot } from './snapshot';

export interface Derived {
  health: Map<string, GatewayHealth>;
  /** The IDs of the workers that any replica has cut since the previous snapshot. */
  cutWorkers: string[];
  /** The queued requests across all models, or `null` if there are no models. */
  queue: { gateways: number; engines: number } | null;
}

/** Derives values from consecutive snapshots. Use one instance per snapshot sequence. */
export class Deriver {
  /** The last known coverage, keyed by worker ID and then by gateway name. */
  private coverage = new Map<string, Map<string, CoverageView>>();

  next(snapshot: MeshSnapshot): Derived {
    return { health: healthByName(snapshot), cutWorkers: this.findCuts(snapshot), queue: queue(snapshot) };
  }

  /** Finds the workers whose watermarks rose since the previous snapshot, and remembers the new watermarks. */
  private findCuts(snapshot: MeshSnapshot): string[] {
    const workers = new Set<string>();

    // Forget the workers that are no longer listed, so that memory stays bounded.
    this.coverage = new Map(snapshot.workers.map(({ id }) => [id, this.coverage.get(id) ?? new Map()]));
    for (const worker of snapshot.workers) {
      const known = this.coverage.get(worker.id);
      worker.coverage.forEach((coverage, index) => {
        const name = snapshot.gateways[index]?.name;
        if (!coverage || name === undefined) return;

        const before = known?.get(name);
        known?.set(name, coverage);
        if (before && isCut(before, coverage)) workers.add(worker.id);
      });
    }
    return [...workers];
  }
}

function isCut(before: CoverageView, now: CoverageView): boolean {
  const hasRestarted = before[COVERAGE.incarnation] !== now[COVERAGE.incarnation];
  return !hasRestarted && (now[COVERAGE.watermark_ms] ?? -1) > (before[COVERAGE.watermark_ms] ?? -1);
}

function queue({ models }: MeshSnapshot): Derived['queue'] {
  if (models.length === 0) return null;
  return {
    gateways: models.reduce((sum, model) => sum + model.queue.gateways, 0),
    engines: models.reduce((sum, model) => sum + model.queue.engines, 0),
  };
}
