// The page: header, keys and buttons, scheduling of drawing.
import { Standing, guard } from './connection';
import { Cursor, SPEEDS, Window } from './cursor';
import { attr, el, setText } from './dom';
import type { Info, MeshSnapshot } from './snapshot';
import { moment } from './format';
import { order } from './order';
import { Pages } from './pages';
import type { Scene } from './panel';
import { readRoute, writeRoute, type Route } from './route';
import { Live, file, info, recording } from './source';
import { Store, hold, lost } from './store';
import { apply, choice, choose, forget, wordClass, type Choice } from './theme';
import { TimeBar } from './timebar';

const LIVE_SPAN_MS = 180_000;
const INFO_AGAIN_MS = 2000;
const TICK_MS = 250;
/** Time for which a message about a dropped snapshot is shown. */
const DROPPED_SHOWN_MS = 10_000;
/** If its tables are larger, the panels show only every fifth snapshot of a live stream. */
const LARGE_BYTES = 200_000;
const LARGE_DRAWN_EVERY = 5;

export function start(root: HTMLElement): void {
  const app = new App(root);
  guard(globalThis, (why) => app.failed(why));
  app.begin();
}

/** Returns the verdict about requests if they are slow or fail, and else that about the mesh. */
function worstWord({ serving, verdict }: Pick<MeshSnapshot, 'serving' | 'verdict'>): string {
  return ['slow', 'failing', 'outage'].includes(serving.word) ? serving.word : verdict.word;
}

/** Returns whether only the verdicts and incidents are drawn for this snapshot. This keeps a large live fleet below 5 % of a core. */
function skipsPanels({ cursor, connection, entry, snapshot }: Scene): boolean {
  return cursor.live && connection.kind === 'live' && entry.tables.length > LARGE_BYTES && snapshot.seq % LARGE_DRAWN_EVERY !== 0;
}

class App {
  private readonly store = new Store();
  private readonly cursor = new Cursor(this.store);
  private readonly window = new Window();
  private readonly seek = (t_ms: number): void => this.act(() => { this.cursor.playing = false; this.cursor.seek(t_ms); });
  private readonly pages = new Pages(this.seek, () => this.request());
  private readonly bar: TimeBar;
  private readonly title = el('span', { class: 'label' });
  private readonly status = el('span', { class: 'status', role: 'status' }, 'connecting');
  private readonly nowChip = el('span', { class: 'now-chip', hidden: true });
  private readonly banner = el('p', { class: 'banner', role: 'alert', hidden: true });
  private readonly back = el('button', { type: 'button', hidden: true }, 'back to live');
  private readonly standing = new Standing(performance.now());
  /** Messages about the stream, and other messages. */
  private trouble = '';
  private notice = '';
  private noticeUntil = Infinity;
  private droppedSnapshots = 0;
  private info: Info | null = null;
  private live: Live | null = null;
  private drawn = '';
  private asked = false;
  private played_at = 0;

  constructor(private readonly root: HTMLElement) {
    this.bar = new TimeBar({
      toggle: () => this.toggle(), step: (by) => this.act(() => this.cursor.step(by)), event: (direction) => this.act(() => this.cursor.stepEvent(direction)),
      home: () => this.act(() => this.cursor.home()), end: () => this.act(() => this.cursor.end(this.isLive())), live: () => this.act(() => this.cursor.follow()),
      seekIndex: (index) => this.act(() => { const entry = this.store.entries[index]; if (entry) { this.cursor.playing = false; if (index === this.store.entries.length - 1 && this.isLive()) this.cursor.follow(); else this.cursor.seek(entry.t_ms); } }),
      speed: (value) => { this.cursor.speed = value; }, span: (ms) => this.act(() => { this.window.span_ms = ms; this.window.to_ms = -1; }),
    });
    this.layout();
    this.keys();
    this.drops();
  }

  private isLive(): boolean {
    return this.standing.connection.kind !== 'playback';
  }

  private layout(): void {
    const theme = el('select', { 'aria-label': 'Colours: auto, light or dark', title: 'Colours', class: 'theme' }, ...(['auto', 'light', 'dark'] as Choice[]).map((name) => el('option', { value: name, selected: name === choice() }, name)));
    theme.addEventListener('change', () => { choose(theme.value as Choice); this.again(); });
    apply(choice());
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => { forget(); this.again(); });
    const open = el('input', { type: 'file', accept: '.jsonl,.json,.ndjson,.log,text/plain,application/json', class: 'sr', id: 'open-file', 'aria-label': 'Open a recording' });
    open.addEventListener('change', () => { const chosen = open.files?.[0]; if (chosen) void this.openFile(chosen); open.value = ''; });
    this.back.addEventListener('click', () => location.reload());
    const brand = el('h1', {}, 'Covey', el('span', { class: 'sr' }, ': state of the mesh'));
    const header = el('header', { class: 'top' }, brand, this.pages.nav, this.title, this.nowChip, this.status, this.back, theme);
    const skip = el('button', { type: 'button', class: 'skip' }, 'skip to the content');
    skip.addEventListener('click', () => this.pages.root.focus());
    const footer = el('footer', {},
      el('p', {}, 'Keyboard: ← → snapshot, shift ← → event, Home, End, space play, [ ] speed, L live. To record: curl HOST:9080/api/recording > FILE'),
      el('label', { class: 'open', for: 'open-file' }, 'open recording'), open, el('a', { href: 'plain' }, 'plain page'));
    this.root.append(skip, header, this.bar.root, this.banner, this.pages.root, footer);
    this.pages.show(readRoute(location.hash).page);
    this.watchSight();
  }

  /** Draws again if the width changes, or if the tab becomes visible. */
  private watchSight(): void {
    let width = 0;
    new ResizeObserver(() => {
      if (this.root.clientWidth === width) return;
      width = this.root.clientWidth;
      this.again();
    }).observe(this.root);
    document.addEventListener('visibilitychange', () => this.request());
  }

  begin(): void {
    setInterval(() => this.tick(), TICK_MS);
    void this.connect();
  }

  private async connect(): Promise<void> {
    const found = await info();
    if (!this.isLive()) return;
    if (typeof found === 'string') {
      this.standing.waiting(`The gateway does not respond (${found}). Trying again.`);
      this.request();
      setTimeout(() => void this.connect(), INFO_AGAIN_MS);
      return;
    }
    this.info = found;
    if (found.mode === 'playback') {
      this.standing.waiting('Loading the recording.');
      this.request();
      this.load(await recording(), found.label);
      return;
    }
    this.standing.waiting(`Connected to ${found.label}; waiting for its first snapshot.`);
    this.window.span_ms = LIVE_SPAN_MS;
    this.bar.showSpan(LIVE_SPAN_MS);
    this.live = new Live({ snapshot: (snapshot, json) => this.snapshot(snapshot, json), dropped: (why) => this.dropped(why), broken: (why) => this.broken(why) });
    this.live.start();
    this.request();
  }

  private snapshot(snapshot: MeshSnapshot, json: string): void {
    const wasEmpty = this.store.entries.length === 0;
    this.store.push(snapshot, json);
    this.standing.snapshot(performance.now());
    if (wasEmpty) this.restoreLink();
    this.request();
  }

  private dropped(why: string): void {
    this.droppedSnapshots += 1;
    this.notify(`This page cannot read snapshots of the gateway: ${this.droppedSnapshots} snapshot${this.droppedSnapshots === 1 ? '' : 's'} dropped so far: ${why}.`, performance.now() + DROPPED_SHOWN_MS);
  }

  private broken(why: string): void {
    this.standing.broken(why, performance.now(), this.store.entries.length > 0);
    this.request();
  }

  /** Shows that the page has failed. Changes as little as possible, because any part may be broken. */
  failed(why: string): void {
    if (this.standing.isOver()) return;
    this.standing.failed(why, performance.now());
    this.live?.stop();
    this.cursor.playing = false;
    attr(this.root, 'data-connection', 'broken');
    attr(this.status, 'data-kind', 'broken');
    setText(this.status, 'broken: reload');
    document.title = 'broken · Covey';
    this.nowChip.hidden = true;
    this.back.hidden = false;
    setText(this.back, 'reload');
    this.pages.failed(why, this.standing.connection);
    this.bar.failed();
  }

  private async openFile(of: File): Promise<void> {
    this.load(await file(of), of.name);
  }

  /** The recording is read completely before it replaces the present snapshots. */
  private load(snapshots: MeshSnapshot[] | string, label: string): void {
    if (this.standing.isOver()) return;
    const held = typeof snapshots === 'string' ? snapshots : hold(snapshots);
    if (typeof held === 'string') {
      this.notify(`${label} cannot be shown: ${held}.`);
      return;
    }
    this.live?.stop();
    this.back.hidden = this.info?.mode !== 'live';
    this.standing.playback();
    this.info = { mode: 'playback', label, package_version: held.first()?.snapshot.source.package_version ?? '' };
    this.store.adopt(held);
    this.trouble = '';
    this.notify(lost(snapshots.length, held));
    this.window.span_ms = null;
    this.bar.showSpan(null);
    this.cursor.live = false;
    this.cursor.start();
    this.restoreLink();
    this.request();
  }

  /** Shows a message until the next one, or until a time. */
  private notify(text: string, until_ms = Infinity): void {
    [this.notice, this.noticeUntil] = [text, until_ms];
    this.showMessages();
  }

  private showMessages(): void {
    const text = [this.trouble, this.notice].filter((part) => part !== '').join(' ');
    this.banner.hidden = text === '';
    setText(this.banner, text);
  }

  private restoreLink(): void {
    const { time } = readRoute(location.hash);
    if (time) this.cursor.seek('t_s' in time ? this.store.origin_ms() + time.t_s * 1000 : time.at_ms);
  }

  /** Follows a changed URL. If it has no time, the cursor stays. */
  private navigate(): void {
    this.pages.show(readRoute(location.hash).page);
    this.act(() => this.restoreLink());
  }

  private writeLink(): void {
    let time: Route['time'] = null;
    if (!this.isLive()) time = { t_s: Math.round(this.cursor.t_ms() - this.store.origin_ms()) / 1000 };
    else if (!this.cursor.live) time = { at_ms: Math.round(this.cursor.t_ms()) };
    const hash = writeRoute({ page: readRoute(location.hash).page, time });
    if (location.hash !== hash) history.replaceState(null, '', hash === '' ? location.pathname + location.search : hash);
  }

  private act(what: () => void): void {
    if (this.store.entries.length === 0) return;
    what();
    this.again();
    if (!this.cursor.playing) this.writeLink();
  }

  private toggle(): void {
    this.act(() => {
      if (this.cursor.playing || (this.cursor.live && this.isLive())) this.cursor.pause();
      else {
        this.cursor.play();
        this.played_at = performance.now();
      }
    });
  }

  private keys(): void {
    document.addEventListener('keydown', (event) => {
      const on = event.target instanceof HTMLElement ? event.target : document.body;
      if (event.ctrlKey || event.metaKey || event.altKey || on.closest('input[type=search], select, textarea')) return;
      // Arrow keys scroll a table that is wider than the window.
      if (on.matches('.scroll') && on.scrollWidth > on.clientWidth) return;
      const onSlider = on instanceof HTMLInputElement;
      const isPress = on.closest('button, summary, a, label') !== null;
      const doing: Record<string, (() => void) | undefined> = {
        ArrowLeft: event.shiftKey ? () => this.cursor.stepEvent(-1) : onSlider ? undefined : () => this.cursor.step(-1),
        ArrowRight: event.shiftKey ? () => this.cursor.stepEvent(1) : onSlider ? undefined : () => this.cursor.step(1),
        Home: () => this.cursor.home(), End: () => this.cursor.end(this.isLive()),
        l: () => { if (this.isLive()) this.cursor.follow(); },
        '[': () => this.faster(-1), ']': () => this.faster(1),
      };
      const what = doing[event.key];
      if (what) {
        event.preventDefault();
        this.act(what);
      } else if (event.key === ' ' && !isPress) {
        event.preventDefault();
        this.toggle();
      }
    });
    globalThis.addEventListener('hashchange', () => this.navigate());
  }

  private faster(by: 1 | -1): void {
    const at = SPEEDS.findIndex((speed) => speed === this.cursor.speed);
    this.cursor.speed = SPEEDS[Math.max(0, Math.min(SPEEDS.length - 1, at + by))] ?? 1;
    this.bar.showSpeed(this.cursor.speed);
  }

  private drops(): void {
    document.addEventListener('dragover', (event) => { event.preventDefault(); this.root.dataset['drop'] = 'true'; });
    document.addEventListener('dragleave', (event) => { if (!event.relatedTarget) delete this.root.dataset['drop']; });
    document.addEventListener('drop', (event) => {
      event.preventDefault();
      delete this.root.dataset['drop'];
      const dropped = event.dataTransfer?.files[0];
      if (dropped) void this.openFile(dropped);
    });
  }

  /** Updates ages, and detects that snapshots are missing. */
  private tick(): void {
    if (this.standing.isOver()) return;
    if (this.standing.tick(performance.now())) this.request();
    if (performance.now() > this.noticeUntil) this.notify('');
    if (this.standing.connection.kind === 'broken') this.request();
  }

  private again(): void {
    this.drawn = '';
    this.request();
  }

  private request(): void {
    if (this.asked || document.hidden || this.standing.isOver()) return;
    this.asked = true;
    requestAnimationFrame(() => { this.asked = false; this.draw(); });
  }

  private scene(): Scene | null {
    const entry = this.store.entries[this.cursor.index()];
    if (!entry) return null;
    const snapshot = this.store.unpack(entry);
    return {
      store: this.store, cursor: this.cursor, window: this.window, entry, snapshot, order: order(snapshot.gateways),
      simulated: snapshot.source.kind === 'simulated', connection: this.standing.connection, quiet_ms: this.standing.quiet_ms(performance.now()),
    };
  }

  private draw(): void {
    if (this.standing.isOver()) return;
    const { connection } = this.standing;
    this.advance();
    this.window.update(this.store, this.cursor);
    const scene = this.scene();
    attr(this.root, 'data-connection', connection.kind);
    if (!scene) {
      const why = connection.kind === 'waiting' ? connection.why : 'Waiting for the first snapshot.';
      this.pages.waiting(why);
      setText(this.status, 'waiting');
      return;
    }
    const made = `${this.store.version} ${scene.entry.snapshot.seq} ${scene.entry.t_ms} ${scene.window.from_ms} ${scene.window.to_ms} ${connection.kind} ${this.cursor.live}`;
    const isNew = made !== this.drawn && (this.drawn === '' || !skipsPanels(scene));
    if (isNew) this.drawn = made;
    this.head(scene);
    this.bar.draw(scene);
    this.pages.draw(scene, isNew);
    if (this.cursor.playing) this.request();
  }

  private advance(): void {
    if (!this.cursor.playing) return;
    const now = performance.now();
    this.cursor.tick(Math.min(250, now - this.played_at), this.isLive());
    this.played_at = now;
    if (!this.cursor.playing) this.writeLink();
  }

  private head({ snapshot, entry, connection, quiet_ms, cursor, simulated, store }: Scene): void {
    const { source } = snapshot;
    const label = this.info?.label ?? source.viewer ?? '';
    setText(this.title, connection.kind === 'playback' ? `playback of ${label}${source.cluster && !simulated ? `, cluster ${source.cluster}` : ''}` : `cluster ${source.cluster}, reported by ${source.viewer ?? 'all gateways'}`);
    document.title = `${connection.kind === 'broken' ? 'disconnected' : worstWord(snapshot)} · Covey · ${label}`;
    const broken = connection.kind === 'broken';
    setText(this.status, broken ? 'disconnected' : connection.kind === 'playback' ? 'playback' : 'live');
    attr(this.status, 'data-kind', connection.kind);
    this.trouble = broken ? `Disconnected (${connection.why}), last snapshot ${Math.floor(quiet_ms / 1000)} s ago. The panels show its state.` : '';
    this.showMessages();
    const last = store.last()?.snapshot;
    const isPast = !cursor.live && connection.kind !== 'playback' && last !== undefined;
    this.nowChip.hidden = !isPast;
    if (!isPast) return;
    attr(this.nowChip, 'data-word', broken ? 'unknown' : wordClass(worstWord(last)));
    setText(this.nowChip, broken ? 'now: unknown' : `now: ${worstWord(last)} · the cursor is at ${moment(cursor.t_ms() - (entry.t_ms - snapshot.t_ms), simulated)}`);
  }
}
