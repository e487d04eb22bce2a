// Follows a live gateway. The page always asks for the present, and fetches the snapshots that it has missed separately.
//
// It polls instead of reading a stream, for two reasons. A stream falls behind on a slow link, and would then show the past
// as the present. It also occupies one of the six connections that all of a browser's tabs can have to a gateway.
import { parseSnapshot, type MeshSnapshot } from './snapshot';
import { sourceId, type Received } from './store';

const POLL_MS = 400;
/** The delays after consecutive failures (exponential backoff). */
const BACKOFF_MS = [500, 1000, 2000];
/** A request is abandoned after this long without any data. */
const SILENCE_MS_MAX = 8000;
/** Behind a load balancer, other gateways are ignored until the current one has been silent for this long. */
const AFFINITY_MS = 2500;
/** How often a download of missed snapshots is tried. */
const ATTEMPTS_MAX = 3;
/** Shorter downloads are routine, and are not announced. */
const MISSED_ANNOUNCED_MIN = 10;

/** Whether the page has all snapshots that its gateway has stored. */
export type HistoryState = 'loading' | 'complete' | 'incomplete';

/** Receives the output of a `LiveSource`. */
export interface Sink {
  /** Called with the gateway's latest snapshot. */
  present(received: Received): void;
  /** Called with missed snapshots, merged with all that have been passed to `present` from `firstPresent` on. */
  missed(firstPresent: MeshSnapshot, merged: Received[]): void;
  history(state: HistoryState): void;
  /** Called when an invalid snapshot is ignored. */
  dropped(why: string): void;
  /** Called when a request for the present fails. */
  broken(why: string): void;
}

/** A range of missed snapshots. */
interface Hole {
  /** The sequence number of the last snapshot before the range, or 0 if there is none. */
  after: number;
  /** The snapshots that have arrived since, which may have more holes between them. */
  later: [Received, ...Received[]];
  attempts: number;
}

export class LiveSource {
  private last: MeshSnapshot | null = null;
  private lastReceived_ms = 0;
  private hole: Hole | null = null;
  private isFilling = false;
  private hasGivenUp = false;
  private failures = 0;
  private readonly stopping = new AbortController();

  constructor(private readonly sink: Sink) {}

  /** Polls until `stop` is called. */
  async run(): Promise<void> {
    while (!this.stopping.signal.aborted) {
      await this.poll();
      const delay_ms = this.failures === 0 ? POLL_MS : BACKOFF_MS[Math.min(this.failures, BACKOFF_MS.length) - 1];
      await new Promise((resolve) => setTimeout(resolve, delay_ms));
    }
  }

  stop(): void {
    this.stopping.abort();
  }

  private async poll(): Promise<void> {
    const result = await this.download(`api/snapshot?after=${this.last?.seq ?? 0}`);
    if (this.stopping.signal.aborted) return;
    if (typeof result === 'string') {
      this.failures += 1;
      this.sink.broken(result);
      return;
    }

    this.failures = 0;
    for (const received of result) this.onPresent(received);
    if (this.hole && !this.isFilling) void this.fill(this.hole);
  }

  private onPresent(received: Received): void {
    const { snapshot } = received;
    const previous = this.last;
    const isFirst = previous === null;
    if (!isFirst && !this.isNews(snapshot, previous)) return;
    this.last = snapshot;
    this.lastReceived_ms = performance.now();

    const continues = !isFirst && follows(snapshot, previous);
    if (!continues) this.hole = null;

    const after = continues ? previous.seq : 0;
    const missedCount = snapshot.seq - after - 1;
    if (this.hole) this.hole.later.push(received);
    else if (missedCount > 0) this.hole = { after, later: [received], attempts: 0 };

    this.sink.present(received);
    if (!continues && !this.hole) this.reportFilled();
    else if (missedCount >= (isFirst ? 1 : MISSED_ANNOUNCED_MIN)) this.sink.history('loading');
  }

  private isNews(snapshot: MeshSnapshot, previous: MeshSnapshot): boolean {
    if (!isSameGateway(snapshot, previous)) return performance.now() - this.lastReceived_ms >= AFFINITY_MS;
    return snapshot.seq !== previous.seq || snapshot.t_ms !== previous.t_ms;
  }

  /** Downloads the snapshots that are missing from `hole` on, and passes them to the sink. */
  private async fill(hole: Hole): Promise<void> {
    this.isFilling = true;
    const result = await this.download(`api/recording?after=${hole.after}`);
    this.isFilling = false;
    if (this.hole !== hole || this.stopping.signal.aborted) return;

    // Behind a load balancer, another gateway may have responded.
    const [{ snapshot: firstPresent }] = hole.later;
    if (typeof result === 'string' || !result.every(({ snapshot }) => isSameGateway(snapshot, firstPresent))) {
      hole.attempts += 1;
      if (hole.attempts < ATTEMPTS_MAX) return;

      this.hole = null;
      this.hasGivenUp = true;
      this.reportFilled();
      return;
    }

    // Snapshots that are newer than the present are left to the next poll.
    const lastSeq = this.last?.seq ?? 0;
    const fetched = result.filter(({ snapshot }) => snapshot.seq <= lastSeq);
    const bySeq = new Map([...fetched, ...hole.later].map((received) => [received.snapshot.seq, received]));
    const merged = [...bySeq.values()].sort((one, other) => one.snapshot.seq - other.snapshot.seq);
    this.sink.missed(firstPresent, merged);

    this.hole = findHole(merged.filter(({ snapshot }) => snapshot.seq >= (fetched.at(-1)?.snapshot.seq ?? lastSeq)));
    if (!this.hole) this.reportFilled();
  }

  private reportFilled(): void {
    this.sink.history(this.hasGivenUp ? 'incomplete' : 'complete');
  }

  /** Fetches one snapshot per line, and parses each as it arrives. Returns an error message if the request fails. */
  private async download(path: string): Promise<Received[] | string> {
    const snapshots: Received[] = [];
    const onLine = (json: string): void => {
      const snapshot = parseSnapshot(json);
      if (typeof snapshot === 'string') this.sink.dropped(snapshot);
      else snapshots.push({ snapshot, json });
    };
    return (await fetchLines(path, this.stopping.signal, onLine)) ?? snapshots;
  }
}

function isSameGateway(one: MeshSnapshot, other: MeshSnapshot): boolean {
  return one.source.viewer === other.source.viewer;
}

/** Returns whether both snapshots are numbered by the same process. A restart starts the numbers over, with a new replica ID. */
function follows(snapshot: MeshSnapshot, previous: MeshSnapshot): boolean {
  if (sourceId(snapshot) === sourceId(previous)) return snapshot.seq > previous.seq;
  return isSameGateway(snapshot, previous) && snapshot.seq === previous.seq + 1;
}

/** Returns the first gap in the sequence numbers. */
function findHole(snapshots: Received[]): Hole | null {
  let after: number | undefined;
  for (const [index, received] of snapshots.entries()) {
    if (after !== undefined && received.snapshot.seq > after + 1)
      return { after, later: [received, ...snapshots.slice(index + 1)], attempts: 0 };
    after = received.snapshot.seq;
  }
  return null;
}

/** Calls `onLine` for each line of a response that is not empty. Returns an error message, or `null` after a success. */
async function fetchLines(path: string, stop: AbortSignal, onLine: (line: string) => void): Promise<string | null> {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);
  try {
    const response = await fetch(path, { cache: 'no-store', signal: AbortSignal.any([stop, silence.signal]) });
    if (!response.ok) return `status ${response.status}`;
    if (!response.body) return null;

    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let partialLine = '';
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_MS_MAX);

      const lines = chunk.value.split('\n');
      lines[0] = partialLine + lines[0];
      partialLine = lines.pop() ?? '';
      lines.filter((line) => line !== '').forEach(onLine);
    }
    if (partialLine !== '') onLine(partialLine);
    return null;
  } catch {
    return 'no response';
  } finally {
    clearTimeout(timer);
  }
}
