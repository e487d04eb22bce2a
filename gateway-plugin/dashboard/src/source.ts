// Sources of snapshots: the stream of a gateway, a recording from the server, a file. Also the queries for single requests.
//
// The page reopens the stream itself instead of the browser. It thus detects an interruption at once, and requests the missed snapshots.
import { QUIET_MS, reason } from './connection';
import { parseSnapshot, parseFoundRequests, parseInfo, parseRecording, type FoundRequests, type Info, type MeshSnapshot } from './snapshot';

const AGAIN_MS = [500, 1000, 2000, 4000];
const OPEN_MAX_MS = 8000;
const QUERY_TIMEOUT_MS = 4500;

export interface Sink {
  snapshot(snapshot: MeshSnapshot, json: string): void;
  /** A snapshot was invalid and is ignored. */
  dropped(why: string): void;
  /** The stream has ended or could not be opened. */
  broken(why: string): void;
}

export async function info(signal?: AbortSignal): Promise<Info | string> {
  try {
    const answer = await fetch('api/info', { cache: 'no-store', ...(signal ? { signal } : {}) });
    if (!answer.ok) return `api/info: status ${answer.status}`;
    return parseInfo(await answer.json());
  } catch {
    return 'no response';
  }
}

export async function recording(): Promise<MeshSnapshot[] | string> {
  try {
    const answer = await fetch('api/recording', { cache: 'no-store' });
    return answer.ok ? parseRecording(await answer.text()) : `api/recording: status ${answer.status}`;
  } catch {
    return 'no response';
  }
}

/** Returns the `recent` or `slow` requests of all gateways, or the reason of a failure. */
export async function requests(order: string): Promise<FoundRequests | string> {
  try {
    const answer = await get(`api/requests?order=${order}`);
    return answer.ok ? parseFoundRequests(await answer.json()) : `status ${answer.status}`;
  } catch {
    return 'no response';
  }
}

/** Returns the output of `covey explain`, or the reason why there is none. */
export async function explanation(id: string): Promise<string> {
  try {
    return await (await get(`api/requests/${encodeURIComponent(id)}`)).text();
  } catch {
    return 'The gateway does not respond.';
  }
}

export function get(path: string): Promise<Response> {
  return fetch(path, { cache: 'no-store', signal: AbortSignal.timeout(QUERY_TIMEOUT_MS) });
}

export class Live {
  private stream: EventSource | null = null;
  private timer: ReturnType<typeof setTimeout> | undefined;
  private watch: ReturnType<typeof setInterval> | undefined;
  private failures = 0;
  private after = 0;
  private received = 0;
  private opened = 0;
  private stopped = false;

  constructor(private readonly sink: Sink) {}

  start(): void {
    void this.open();
    this.watch = setInterval(() => this.look(), 250);
  }

  stop(): void {
    this.stopped = true;
    clearTimeout(this.timer);
    clearInterval(this.watch);
    this.stream?.close();
    this.stream = null;
  }

  private async open(): Promise<void> {
    this.stream?.close();
    if (this.after > 0) this.after = await this.known();
    if (this.stopped) return;
    this.opened = performance.now();
    const stream = new EventSource(`api/snapshots?after=${this.after}`);
    this.stream = stream;
    stream.addEventListener('snapshot', (event) => {
      const json = String((event as MessageEvent).data);
      const snapshot = parseSnapshot(json);
      if (typeof snapshot === 'string') {
        this.sink.dropped(snapshot);
        return;
      }
      this.received = performance.now();
      this.failures = 0;
      this.after = snapshot.seq;
      this.sink.snapshot(snapshot, json);
    });
    stream.addEventListener('error', () => this.fail('the stream ended'));
  }

  /** Returns the number of the last snapshot, or 0 if the source has restarted: its numbers start at 1 again. */
  private async known(): Promise<number> {
    try {
      const snapshot = parseSnapshot(await (await fetch('api/snapshot', { cache: 'no-store' })).text());
      return typeof snapshot === 'string' || snapshot.seq >= this.after ? this.after : 0;
    } catch {
      return this.after;
    }
  }

  private fail(why: string): void {
    this.stream?.close();
    this.stream = null;
    this.sink.broken(why);
    clearTimeout(this.timer);
    this.timer = setTimeout(() => void this.open(), AGAIN_MS[Math.min(this.failures, AGAIN_MS.length - 1)]);
    this.failures += 1;
  }

  /** Detects an open stream without snapshots. */
  private look(): void {
    const now = performance.now();
    if (!this.stream || now - Math.max(this.received, this.opened) < QUIET_MS) return;
    this.sink.broken('the stream is silent');
    if (now - Math.max(this.received, this.opened) > OPEN_MAX_MS) this.fail('the stream is silent');
  }
}

/** Reads a recording from a file. */
export async function file(of: File): Promise<MeshSnapshot[] | string> {
  try {
    return parseRecording(await of.text());
  } catch (thrown) {
    return `the file cannot be read (${reason(thrown)})`;
  }
}
