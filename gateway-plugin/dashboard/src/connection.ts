// Tracks the connection state (waiting, live, broken or playback), and catches unexpected errors.
//
// A stream counts as live only while valid snapshots keep arriving. If the page itself crashes, the state becomes
// `broken` with `reload` set and stays that way, because the panels may be half drawn.

/** A stream counts as broken after this long without a valid snapshot. Gateways send one every second. */
export const QUIET_MS = 3000;

export type Connection =
  | { kind: 'waiting'; why: string }
  | { kind: 'live' }
  | { kind: 'broken'; since: number; why: string; reload: boolean }
  | { kind: 'playback' };

export class ConnectionMonitor {
  private state: Connection = { kind: 'waiting', why: 'Connecting.' };
  private last_seen_ms: number;

  constructor(now_ms: number) {
    this.last_seen_ms = now_ms;
  }

  get connection(): Connection {
    return this.state;
  }

  hasCrashed(): boolean {
    return this.state.kind === 'broken' && this.state.reload;
  }

  /** Returns the time since the last valid snapshot, or 0 during playback. */
  quiet_ms(now_ms: number): number {
    return this.state.kind === 'playback' ? 0 : Math.max(0, now_ms - this.last_seen_ms);
  }

  waiting(why: string): void {
    this.transition({ kind: 'waiting', why });
  }

  /** Records that a valid snapshot arrived. */
  onSnapshot(now_ms: number): void {
    if (this.hasCrashed()) return;
    this.last_seen_ms = now_ms;
    this.transition({ kind: 'live' });
  }

  playback(): void {
    this.transition({ kind: 'playback' });
  }

  /** Records that the stream ended or could not be opened. */
  onDisconnect(why: string, now_ms: number, hasSnapshots: boolean): void {
    if (this.state.kind === 'broken' || this.state.kind === 'playback') return;
    if (hasSnapshots) this.transition({ kind: 'broken', since: now_ms, why, reload: false });
    else this.transition({ kind: 'waiting', why: `No snapshot yet: ${why}. Retrying.` });
  }

  /** Marks a silent stream as broken. Returns whether the state changed. */
  tick(now_ms: number): boolean {
    if (this.state.kind !== 'live' || now_ms - this.last_seen_ms < QUIET_MS) return false;
    this.onDisconnect(`no valid snapshot for ${QUIET_MS / 1000} s`, now_ms, true);
    return true;
  }

  /** Records that the page itself crashed. */
  onCrash(why: string, now_ms: number): void {
    if (!this.hasCrashed()) this.state = { kind: 'broken', since: now_ms, why, reload: true };
  }

  private transition(next: Connection): void {
    if (!this.hasCrashed()) this.state = next;
  }
}

/** Calls `handler` for every uncaught error and unhandled promise rejection. */
export function onUncaughtError(target: EventTarget, handler: (why: string) => void): void {
  target.addEventListener('error', (event) => {
    const { message, error } = event as Partial<ErrorEvent>;
    // This error is harmless: the browser merely defers some notifications to the next frame.
    if (message?.startsWith('ResizeObserver loop')) return;
    handler(errorMessage(error ?? message));
  });
  target.addEventListener('unhandledrejection', (event) =>
    handler(errorMessage((event as Partial<PromiseRejectionEvent>).reason)),
  );
}

/** Returns a short message for any thrown value. */
export function errorMessage(thrown: unknown): string {
  const message = thrown instanceof Error ? thrown.message : thrown;
  return typeof message === 'string' && message !== '' ? message.slice(0, 200) : 'an error without a message';
}
