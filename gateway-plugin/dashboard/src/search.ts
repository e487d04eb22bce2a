// Search for workers. A snapshot lists at most 64 workers, so the page asks a live gateway about the others.
import { parseFoundWorkers, type FoundWorkers, type MeshSnapshot, type WorkerView } from './snapshot';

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

/** Searches at the gateway: one request at a time, and one for each text and snapshot. */
export class LiveSearch {
  private response: { text: string; found: FoundWorkers | null } | null = null;
  private asked = '';
  private isBusy = false;

  constructor(private readonly changed: () => void) {}

  /** Returns the last result for this text. Until the gateway responds, and if it fails, this is the result in the snapshot. */
  find(snapshot: MeshSnapshot, text: string): Found {
    const key = `${snapshot.seq} ${text}`;
    if (!this.isBusy && key !== this.asked) {
      this.asked = key;
      void this.ask(text);
    }
    return this.response?.text === text && this.response.found ? aligned(this.response.found, snapshot) : searchSnapshot(snapshot, text);
  }

  /** Returns whether the first response for this text is still to come. */
  isWaitingFor(text: string): boolean {
    return this.isBusy && this.response?.text !== text;
  }

  private async ask(text: string): Promise<void> {
    this.isBusy = true;
    try {
      const answer = await fetch(`api/workers?search=${encodeURIComponent(text)}`, { cache: 'no-store', signal: AbortSignal.timeout(5000) });
      this.response = { text, found: answer.ok ? parseFoundWorkers(await answer.json()) : null };
    } catch {
      this.response = { text, found: null };
    }
    this.isBusy = false;
    this.changed();
  }
}
