// State of the page's connection: waiting, live, broken or playback; handling of unexpected errors.
//
// A stream is only live while valid snapshots arrive. After an error of the page itself, the state is `broken` with `reload` and does not
// change any more, because panels may be incomplete.

/** Time without valid snapshots after which a stream is broken. There is one snapshot per second. */
export const QUIET_MS = 3000;

export type Connection =
  | { kind: 'waiting'; why: string }
  | { kind: 'live' }
  | { kind: 'broken'; since: number; why: string; reload: boolean }
  | { kind: 'playback' };

export class Standing {
  private at: Connection = { kind: 'waiting', why: 'Connecting.' };
  private last_seen_ms: number;

  constructor(now_ms: number) {
    this.last_seen_ms = now_ms;
  }

  get connection(): Connection {
    return this.at;
  }

  isOver(): boolean {
    return this.at.kind === 'broken' && this.at.reload;
  }

  /** Milliseconds since the last valid snapshot; 0 in playback. */
  quiet_ms(now_ms: number): number {
    return this.at.kind === 'playback' ? 0 : Math.max(0, now_ms - this.last_seen_ms);
  }

  waiting(why: string): void {
    this.to({ kind: 'waiting', why });
  }

  /** A valid snapshot has arrived. */
  snapshot(now_ms: number): void {
    if (this.isOver()) return;
    this.last_seen_ms = now_ms;
    this.to({ kind: 'live' });
  }

  playback(): void {
    this.to({ kind: 'playback' });
  }

  /** The stream has ended or could not be opened. */
  broken(why: string, now_ms: number, hasSnapshots: boolean): void {
    if (this.at.kind === 'broken' || this.at.kind === 'playback') return;
    if (hasSnapshots) this.to({ kind: 'broken', since: now_ms, why, reload: false });
    else this.to({ kind: 'waiting', why: `No snapshot yet: ${why}. Trying again.` });
  }

  /** Returns whether the stream is broken since the last call. */
  tick(now_ms: number): boolean {
    if (this.at.kind !== 'live' || now_ms - this.last_seen_ms < QUIET_MS) return false;
    this.broken(`no valid snapshot for ${QUIET_MS / 1000} s`, now_ms, true);
    return true;
  }

  /** The page itself has failed. */
  failed(why: string, now_ms: number): void {
    if (!this.isOver()) this.at = { kind: 'broken', since: now_ms, why, reload: true };
  }

  private to(next: Connection): void {
    if (!this.isOver()) this.at = next;
  }
}

/** Calls `failed` for each uncaught error and unhandled rejection. */
export function guard(on: EventTarget, failed: (why: string) => void): void {
  on.addEventListener('error', (event) => {
    const { message, error } = event as Partial<ErrorEvent>;
    // The browser only postpones notifications to the next snapshot.
    if (message?.startsWith('ResizeObserver loop')) return;
    failed(reason(error ?? message));
  });
  on.addEventListener('unhandledrejection', (event) => failed(reason((event as Partial<PromiseRejectionEvent>).reason)));
}

/** Returns the message of an error. */
export function reason(thrown: unknown): string {
  const text = thrown instanceof Error ? thrown.message : typeof thrown === 'string' ? thrown : '';
  return text === '' ? 'an error without a message' : text.slice(0, 200);
}
