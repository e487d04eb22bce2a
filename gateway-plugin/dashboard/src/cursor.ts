// The time cursor, which selects the snapshot that all panels show, and the time range that all charts cover.
import type { Store } from './store';

export const SPEEDS = [0.25, 0.5, 1, 2, 4, 8, 16] as const;

/** The shortest time range that a sliding window covers. */
const SPAN_MS_MIN = 20_000;

export class Cursor {
  /** Whether the cursor follows the newest snapshot. */
  live = true;
  playing = false;
  speed = 1;
  /** The cursor position while `live` is false. */
  private fixed_ms = 0;

  constructor(private readonly store: Store) {}

  t_ms(): number {
    const [first, last] = this.timeRange();
    return this.live ? last : Math.min(last, Math.max(first, this.fixed_ms));
  }

  /** Returns the index of the store entry at the cursor, or -1 if the store is empty. */
  index(): number {
    return this.store.indexAt(this.t_ms());
  }

  seek(t_ms: number): void {
    this.live = false;
    this.fixed_ms = t_ms;
  }

  /** Follows the latest snapshot. */
  follow(): void {
    this.live = true;
    this.playing = false;
  }

  pause(): void {
    this.fixed_ms = this.t_ms();
    this.live = false;
    this.playing = false;
  }

  /** Starts playback at the cursor, or at the start if the cursor is at the end. */
  play(): void {
    const [first, last] = this.timeRange();
    const now = this.t_ms();
    this.live = false;
    this.playing = true;
    this.fixed_ms = now >= last ? first : now;
  }

  /** Moves forward by `count` snapshots, or backward if it is negative. */
  step(count: number): void {
    this.playing = false;
    const { entries } = this.store;
    const index = Math.min(entries.length - 1, Math.max(0, this.index() + count));
    const entry = entries[index];
    if (entry) this.seek(entry.t_ms);
  }

  /** Moves to the next or previous snapshot with events. */
  stepEvent(direction: 1 | -1): void {
    this.playing = false;
    const { entries } = this.store;
    for (let index = this.index() + direction; index >= 0 && index < entries.length; index += direction) {
      const entry = entries[index];
      if (entry && entry.snapshot.events.length > 0) {
        this.seek(entry.t_ms);
        return;
      }
    }
  }

  /** Moves to the first snapshot with a known verdict, because a recording can begin before any gateway is running. */
  start(): void {
    this.home();
    const first = this.store.entries.find(({ snapshot }) => snapshot.verdict.word !== 'unknown');
    if (first) this.seek(first.t_ms);
  }

  home(): void {
    this.playing = false;
    this.seek(this.timeRange()[0]);
  }

  /** Moves to the newest snapshot. On a live stream, the cursor then keeps following. */
  end(isLive: boolean): void {
    this.playing = false;
    if (isLive) this.follow();
    else this.seek(this.timeRange()[1]);
  }

  /** Advances playback, and returns whether it was playing. At the end, the cursor stops or follows the live stream. */
  tick(elapsed_ms: number, isLive: boolean): boolean {
    if (!this.playing) return false;
    const last = this.timeRange()[1];
    this.fixed_ms = this.t_ms() + elapsed_ms * this.speed;
    if (this.fixed_ms >= last) {
      this.fixed_ms = last;
      this.playing = false;
      if (isLive) this.follow();
    }
    return true;
  }

  /** Returns the times of the oldest and the newest snapshot. */
  private timeRange(): [number, number] {
    return [this.store.first()?.t_ms ?? 0, this.store.last()?.t_ms ?? 0];
  }
}

/** The time range that all charts cover. */
export class TimeWindow {
  /** The length of the window, or `null` to cover all snapshots. */
  span_ms: number | null = null;
  from_ms = 0;
  to_ms = 1;

  /** Changes the length, and invalidates the current range so that the next update recomputes it. */
  resize(span_ms: number | null): void {
    this.span_ms = span_ms;
    this.to_ms = -1;
  }

  /** Slides along with a live cursor. A paused cursor moves the window only by leaving it, and is then centred. */
  update(store: Store, cursor: Cursor): void {
    const first_ms = store.first()?.t_ms ?? 0;
    const last_ms = store.last()?.t_ms ?? 1;
    if (this.span_ms === null) {
      this.from_ms = first_ms;
      this.to_ms = Math.max(last_ms, first_ms + 1000);
      return;
    }

    const cursor_ms = cursor.t_ms();
    const containsCursor = cursor_ms >= this.from_ms && cursor_ms <= this.to_ms;
    const hasData = this.to_ms > first_ms && this.from_ms >= first_ms - SPAN_MS_MIN;
    if (!cursor.live && containsCursor && hasData) return;

    // Shrink the window to fit a short history.
    const span_ms = Math.min(this.span_ms, Math.max(last_ms - first_ms, SPAN_MS_MIN));
    const latestEnd_ms = Math.max(last_ms, first_ms + span_ms);
    this.to_ms = cursor.live ? last_ms : Math.min(latestEnd_ms, cursor_ms + span_ms / 2);
    this.from_ms = this.to_ms - span_ms;
  }
}
