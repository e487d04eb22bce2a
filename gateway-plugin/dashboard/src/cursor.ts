// The time cursor of all panels, playback, and the displayed period.
import type { Store } from './store';

export const SPEEDS = [0.25, 0.5, 1, 2, 4, 8, 16] as const;

/** Shortest displayed period. */
const LEAST_MS = 20_000;

export class Cursor {
  /** Whether it follows the last snapshot. */
  live = true;
  playing = false;
  speed = 1;
  /** Its position if it does not follow. */
  private fixed_ms = 0;

  constructor(private readonly store: Store) {}

  t_ms(): number {
    const [first, last] = this.ends();
    return this.live ? last : Math.min(last, Math.max(first, this.fixed_ms));
  }

  /** Returns the entry at the cursor; -1 if there is none. */
  index(): number {
    return this.store.at(this.t_ms());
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
    const [first, last] = this.ends();
    const now = this.t_ms();
    this.live = false;
    this.playing = true;
    this.fixed_ms = now >= last ? first : now;
  }

  step(by: number): void {
    this.playing = false;
    const { entries } = this.store;
    const at = Math.min(entries.length - 1, Math.max(0, this.index() + by));
    const entry = entries[at];
    if (entry) this.seek(entry.t_ms);
  }

  /** Moves to the next or previous snapshot with events. */
  stepEvent(direction: 1 | -1): void {
    this.playing = false;
    const { entries } = this.store;
    for (let at = this.index() + direction; at >= 0 && at < entries.length; at += direction) {
      const entry = entries[at];
      if (entry && entry.snapshot.events.length > 0) {
        this.seek(entry.t_ms);
        return;
      }
    }
  }

  /** Moves to the first snapshot with a verdict. A recording can begin before any gateway runs. */
  start(): void {
    this.home();
    const first = this.store.entries.find(({ snapshot }) => snapshot.verdict.word !== 'unknown');
    if (first) this.seek(first.t_ms);
  }

  home(): void {
    this.playing = false;
    this.seek(this.ends()[0]);
  }

  /** Moves to the last snapshot, and follows a live stream. */
  end(isLive: boolean): void {
    this.playing = false;
    if (isLive) this.follow();
    else this.seek(this.ends()[1]);
  }

  /** Advances playback. At the end, the cursor follows a live stream, or stops. */
  tick(elapsed_ms: number, isLive: boolean): boolean {
    if (!this.playing) return false;
    const last = this.ends()[1];
    this.fixed_ms = this.t_ms() + elapsed_ms * this.speed;
    if (this.fixed_ms >= last) {
      this.fixed_ms = last;
      this.playing = false;
      if (isLive) this.follow();
    }
    return true;
  }

  private ends(): [number, number] {
    return [this.store.first()?.t_ms ?? 0, this.store.last()?.t_ms ?? 0];
  }
}

/** The period that all panels show. */
export class Window {
  /** `null` shows all snapshots. */
  span_ms: number | null = null;
  from_ms = 0;
  to_ms = 1;

  /** Moves with a live cursor, and otherwise only if the cursor leaves the period. */
  update(store: Store, cursor: Cursor): void {
    const [first, last] = [store.first()?.t_ms ?? 0, store.last()?.t_ms ?? 1];
    if (this.span_ms === null) {
      this.from_ms = first;
      this.to_ms = Math.max(last, first + 1000);
      return;
    }
    const t = cursor.t_ms();
    // A short recording fills the period.
    const span = Math.min(this.span_ms, Math.max(last - first, LEAST_MS));
    const keeps = !cursor.live && t >= this.from_ms && t <= this.to_ms && this.to_ms > first && this.from_ms >= first - LEAST_MS;
    if (keeps) return;
    this.to_ms = cursor.live ? last : Math.min(Math.max(last, first + span), t + span / 2);
    this.from_ms = this.to_ms - span;
  }
}
