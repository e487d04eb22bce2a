// Search and ranking of workers. A snapshot lists at most 64 workers, so the page asks a live gateway about the others.
import { parseFoundWorkers, type FoundWorkers, type MeshSnapshot, type WorkerView } from './snapshot';
import { get } from './source';

/** Number of snapshots after which a query is repeated. A response is as large as half a snapshot. */
const REFRESH_SNAPSHOTS = 5;

export interface Found {
  workers: WorkerView[];
  /** Number of the workers that match, including those that are not listed. */
  matches: number;
  /** Number of the workers that could not be searched. */
  unsearched: number;
}

/** Returns the state of a worker. Recordings of older gateways only tell whether it can be reached. */
export function stateOf({ state, up }: WorkerView): string {
  return state ?? (up === null ? 'unknown' : up ? 'up' : 'down');
}

/** Searches the IDs, addresses and states of the workers in a snapshot, as the gateway does for all. */
export function searchSnapshot(snapshot: MeshSnapshot, text: string): Found {
  const wanted = text.toLowerCase();
  const workers = snapshot.workers.filter((worker) => [worker.id, worker.url ?? '', stateOf(worker)].some((field) => field.toLowerCase().includes(wanted)));
  workers.sort((a, b) => Number(b.id === text) - Number(a.id === text));
  return { workers, matches: workers.length, unsearched: snapshot.workers_hidden };
}

/** Converts a response to the order of the gateways in a snapshot, which can be of another moment. */
export function aligned({ gateways, workers, matches }: FoundWorkers, snapshot: MeshSnapshot): Found {
  const places = snapshot.gateways.map(({ name }) => gateways.indexOf(name));
  return { workers: workers.map((worker) => ({ ...worker, by: places.map((at) => worker.by[at] ?? null) })), matches, unsearched: 0 };
}

/** Searches at the gateway: one request at a time, and only while the result is shown. */
export class LiveSearch {
  private response: { query: string; found: FoundWorkers | null } | null = null;
  private query = '';
  private asked = '';
  private isBusy = false;

  constructor(private readonly changed: () => void) {}

  /** Returns the last result for this text. Until the gateway responds, and if it fails, this is the result in the snapshot. */
  find(snapshot: MeshSnapshot, text: string, sort: string | null): Found {
    this.query = `search=${encodeURIComponent(text)}${sort ? `&sort=${sort}` : ''}`;
    const key = `${Math.floor(snapshot.seq / REFRESH_SNAPSHOTS)} ${this.query}`;
    if (!this.isBusy && key !== this.asked) {
      this.asked = key;
      void this.ask(this.query);
    }
    return this.response?.query === this.query && this.response.found ? aligned(this.response.found, snapshot) : searchSnapshot(snapshot, text);
  }

  /** Returns whether the first response to the last query is still to come. */
  isWaiting(): boolean {
    return this.isBusy && this.response?.query !== this.query;
  }

  private async ask(query: string): Promise<void> {
    this.isBusy = true;
    try {
      const answer = await get(`api/workers?${query}`);
      this.response = { query, found: answer.ok ? parseFoundWorkers(await answer.json()) : null };
    } catch {
      this.response = { query, found: null };
    }
    this.isBusy = false;
    this.changed();
  }
}
