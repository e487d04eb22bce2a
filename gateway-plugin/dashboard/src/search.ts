// Worker search and ranking. A snapshot lists at most 64 workers, so the rest must be queried from a live gateway.
import { parseFoundWorkers, type FoundWorkers, type ListedWorker, type MeshSnapshot } from './snapshot';
import { get } from './source';

/** A query is refreshed only once per this many snapshots, because a response is half the size of a snapshot. */
const REFRESH_SNAPSHOTS = 5;

export interface SearchResult {
  workers: ListedWorker[];
  /** The total number of matches, including those that are not listed. */
  matches: number;
  /** The number of workers that could not be searched. */
  unsearched: number;
}

/** Returns a worker's state, falling back to its reachability if the gateway reports no state. */
export function stateOf({ state, up }: ListedWorker): string {
  return state ?? (up === null ? 'unknown' : up ? 'up' : 'down');
}

/** Searches a snapshot's workers by ID, address, model, zone and state, like the gateway does. An exact ID comes first. */
export function searchSnapshot(snapshot: MeshSnapshot, text: string): SearchResult {
  const needle = text.toLowerCase();
  const workers = snapshot.workers.filter((worker) => {
    const { id, url, pool, zone, slowness } = worker;
    const fields = [id, url, pool, zone, stateOf(worker), slowness === null ? null : 'slower'];
    return fields.some((field) => field?.toLowerCase().includes(needle));
  });
  workers.sort((a, b) => Number(b.id === text) - Number(a.id === text));
  return { workers, matches: workers.length, unsearched: snapshot.workers_hidden };
}

/** Reorders a response's per-gateway data to match a snapshot, whose gateway list may be slightly different. */
export function alignToSnapshot({ gateways, workers, matches }: FoundWorkers, snapshot: MeshSnapshot): SearchResult {
  const indices = snapshot.gateways.map(({ name }) => gateways.indexOf(name));
  return {
    workers: workers.map((worker) => ({ ...worker, coverage: indices.map((index) => worker.coverage[index] ?? null) })),
    matches,
    unsearched: 0,
  };
}

/** Queries the gateway, with at most one request in flight, and only while results are being displayed. */
export class LiveSearch {
  private response: { query: string; found: FoundWorkers | null } | null = null;
  private query = '';
  private requestedKey = '';
  private isBusy = false;

  constructor(private readonly onResponse: () => void) {}

  /**
   * Returns the latest result, and starts a new query if one is due. Falls back to searching the snapshot until the
   * gateway responds, or if the query fails.
   */
  find(snapshot: MeshSnapshot, text: string, sort: string | null): SearchResult {
    this.query = `search=${encodeURIComponent(text)}${sort ? `&sort=${sort}` : ''}`;
    const key = `${Math.floor(snapshot.seq / REFRESH_SNAPSHOTS)} ${this.query}`;
    if (!this.isBusy && key !== this.requestedKey) {
      this.requestedKey = key;
      void this.fetchResults(this.query);
    }

    return this.response?.query === this.query && this.response.found
      ? alignToSnapshot(this.response.found, snapshot)
      : searchSnapshot(snapshot, text);
  }

  /** Returns whether the current query is still awaiting its first response. */
  isWaiting(): boolean {
    return this.isBusy && this.response?.query !== this.query;
  }

  private async fetchResults(query: string): Promise<void> {
    this.isBusy = true;
    try {
      const response = await get(`api/workers?${query}`);
      this.response = { query, found: response.ok ? parseFoundWorkers(await response.json()) : null };
    } catch {
      this.response = { query, found: null };
    }
    this.isBusy = false;
    this.onResponse();
  }
}
