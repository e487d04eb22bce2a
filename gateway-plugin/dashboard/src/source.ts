// Loads snapshots from a gateway's live stream, a served recording or a local file, and queries individual requests.
// On failure, these functions return an error message instead of throwing.
//
// The live stream uses server-sent events, but not the browser's automatic reconnection. Reconnecting manually lets the
// page report an interruption immediately, and ask for the snapshots that it missed.
import { QUIET_MS, errorMessage } from './connection';
import {
  parseFoundRequests,
  parseInfo,
  parseRecording,
  parseSnapshot,
  type FoundRequests,
  type Info,
  type MeshSnapshot,
} from './snapshot';

/** The delays between reconnection attempts (exponential backoff). */
const BACKOFF_MS = [500, 1000, 2000, 4000];
/** A stream that stays silent for this long is reopened. */
const SILENCE_MS_MAX = 8000;
const QUERY_TIMEOUT_MS = 4500;

/** Receives the output of a live stream. */
export interface Sink {
  snapshot(snapshot: MeshSnapshot, json: string): void;
  /** Called when an invalid snapshot is ignored. */
  dropped(why: string): void;
  /** Called when the stream ends, goes silent or cannot be opened. */
  broken(why: string): void;
}

export async function fetchInfo(signal?: AbortSignal): Promise<Info | string> {
  try {
    const response = await fetch('api/info', { cache: 'no-store', ...(signal ? { signal } : {}) });
    if (!response.ok) return `api/info: status ${response.status}`;
    return parseInfo(await response.json());
  } catch {
    return 'no response';
  }
}

export async function fetchRecording(): Promise<MeshSnapshot[] | string> {
  try {
    const response = await fetch('api/recording', { cache: 'no-store' });
    return response.ok ? parseRecording(await response.text()) : `api/recording: status ${response.status}`;
  } catch {
    return 'no response';
  }
}

/** Fetches the `recent` or `slow` requests from all gateways. */
export async function fetchRequests(order: string): Promise<FoundRequests | string> {
  try {
    const response = await get(`api/requests?order=${order}`);
    return response.ok ? parseFoundRequests(await response.json()) : `status ${response.status}`;
  } catch {
    return 'no response';
  }
}

/** Fetches the output of `covey explain` for a request. */
export async function fetchExplanation(id: string): Promise<string> {
  try {
    return await (await get(`api/requests/${encodeURIComponent(id)}`)).text();
  } catch {
    return 'The gateway is not responding.';
  }
}

export function get(path: string): Promise<Response> {
  return fetch(path, { cache: 'no-store', signal: AbortSignal.timeout(QUERY_TIMEOUT_MS) });
}

export class LiveStream {
  private stream: EventSource | null = null;
  private reconnectTimer: ReturnType<typeof setTimeout> | undefined;
  private watchdog: ReturnType<typeof setInterval> | undefined;
  private failures = 0;
  private lastSeq = 0;
  private received_ms = 0;
  private opened_ms = 0;
  private stopped = false;

  constructor(private readonly sink: Sink) {}

  start(): void {
    void this.open();
    this.watchdog = setInterval(() => this.checkSilence(), 250);
  }

  stop(): void {
    this.stopped = true;
    clearTimeout(this.reconnectTimer);
    clearInterval(this.watchdog);
    this.stream?.close();
    this.stream = null;
  }

  /** Opens the stream, resuming after the last snapshot received, and forwards each snapshot to the sink. */
  private async open(): Promise<void> {
    this.stream?.close();
    if (this.lastSeq > 0) this.lastSeq = await this.resumeSeq();
    if (this.stopped) return;

    this.opened_ms = performance.now();
    const stream = new EventSource(`api/snapshots?after=${this.lastSeq}`);
    this.stream = stream;

    stream.addEventListener('snapshot', (event) => {
      const json = String((event as MessageEvent).data);
      const snapshot = parseSnapshot(json);
      if (typeof snapshot === 'string') {
        this.sink.dropped(snapshot);
        return;
      }

      this.received_ms = performance.now();
      this.failures = 0;
      this.lastSeq = snapshot.seq;
      this.sink.snapshot(snapshot, json);
    });
    stream.addEventListener('error', () => this.reconnect('the stream ended'));
  }

  /** Returns the sequence number to resume after. This is 0 if the gateway restarted, because its numbering did too. */
  private async resumeSeq(): Promise<number> {
    try {
      const snapshot = parseSnapshot(await (await fetch('api/snapshot', { cache: 'no-store' })).text());
      return typeof snapshot === 'string' || snapshot.seq >= this.lastSeq ? this.lastSeq : 0;
    } catch {
      return this.lastSeq;
    }
  }

  /** Closes the stream, and schedules another attempt. */
  private reconnect(why: string): void {
    this.stream?.close();
    this.stream = null;
    this.sink.broken(why);
    clearTimeout(this.reconnectTimer);
    this.reconnectTimer = setTimeout(
      () => void this.open(),
      BACKOFF_MS[Math.min(this.failures, BACKOFF_MS.length - 1)],
    );
    this.failures += 1;
  }

  /** Reports an open stream that has stopped delivering snapshots, and eventually reopens it. */
  private checkSilence(): void {
    const silent_ms = performance.now() - Math.max(this.received_ms, this.opened_ms);
    if (!this.stream || silent_ms < QUIET_MS) return;

    this.sink.broken('the stream is silent');
    if (silent_ms > SILENCE_MS_MAX) this.reconnect('the stream is silent');
  }
}

/** Reads a recording from a file. */
export async function readRecording(file: File): Promise<MeshSnapshot[] | string> {
  try {
    return parseRecording(await file.text());
  } catch (thrown) {
    return `the file cannot be read (${errorMessage(thrown)})`;
  }
}
