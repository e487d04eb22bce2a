// The application shell. It connects to a snapshot source, handles the header and user input, and schedules redraws.
//
// The source is either a gateway's live stream or a recording (playback). Snapshots go into the `Store`, and the
// `Cursor` selects the one that is displayed.
import { Banner } from './banner';
import { ConnectionMonitor, onUncaughtError } from './connection';
import { Cursor, SPEEDS, TimeWindow } from './cursor';
import { attr, el, setRich, setText } from './dom';
import { day, moment, pluralize } from './format';
import { LiveSource, type HistoryState } from './live';
import { displayOrder } from './order';
import { Pages } from './pages';
import type { Scene } from './panel';
import { readRoute, updateRoute, type Route } from './route';
import type { Info, MeshSnapshot } from './snapshot';
import { fetchInfo, fetchRecording, readRecording } from './source';
import { describeSkipped, Store, storeRecording, type Received } from './store';
import { applyTheme, chooseTheme, invalidateTheme, savedTheme, verdictClass, type ThemeChoice } from './theme';
import { TimeBar } from './timebar';

const LIVE_SPAN_MS = 180_000;
const INFO_RETRY_MS = 2000;
const TICK_MS = 250;
/** Caps the time that one frame advances playback by, so that playback does not jump after a stall. */
const FRAME_MS_MAX = 250;
/** How long the notice about an invalid snapshot stays visible. */
const DROPPED_SHOWN_MS = 10_000;
/** Above this snapshot size, a live stream redraws the panels only every `LARGE_DRAWN_EVERY` snapshots. */
const LARGE_BYTES = 200_000;
const LARGE_DRAWN_EVERY = 5;
const HISTORY_LABELS: Record<HistoryState, string> = {
  loading: 'loading history',
  complete: '',
  incomplete: 'history incomplete',
};

export function start(root: HTMLElement): void {
  const app = new App(root);
  onUncaughtError(globalThis, (why) => app.onCrash(why));
  app.begin();
}

/** Returns the serving verdict if requests are slow or failing, and the mesh verdict otherwise. */
function headlineVerdict({ serving, verdict }: Pick<MeshSnapshot, 'serving' | 'verdict'>): string {
  return ['slow', 'failing', 'outage'].includes(serving.word) ? serving.word : verdict.word;
}

function describeMissingMoment(time: NonNullable<Route['time']>, isLive: boolean): string {
  if (!isLive) return 'This recording does not contain the moment that the link points to.';
  if ('t_s' in time) return 'The link points to a moment in a recording. This page shows the present.';

  const linked = `${day(time.at_ms)} ${moment(time.at_ms, false, false)}`;
  return `The link points to ${linked}, which is not in this gateway's history. This page shows the present.`;
}

/** Returns whether to redraw only the verdicts and incidents, which keeps a large fleet below 5 % of a CPU core. */
function skipsPanels({ cursor, connection, entry, snapshot }: Scene): boolean {
  return (
    cursor.live &&
    connection.kind === 'live' &&
    entry.tables.length > LARGE_BYTES &&
    snapshot.seq % LARGE_DRAWN_EVERY !== 0
  );
}

class App {
  private readonly store = new Store();
  private readonly cursor = new Cursor(this.store);
  private readonly window = new TimeWindow();
  private readonly seek = (t_ms: number): void =>
    this.moveCursor(() => {
      this.cursor.playing = false;
      this.cursor.seek(t_ms);
    });
  private readonly pages: Pages;
  private readonly timeBar: TimeBar;
  private readonly title = el('span', { class: 'label' });
  private readonly status = el('span', { class: 'status', role: 'status' }, 'connecting');
  private readonly nowChip = el('span', { class: 'now-chip', hidden: true });
  private readonly historyChip = el('span', { class: 'history-chip', role: 'status', hidden: true });
  private readonly banner = new Banner();
  private readonly downloadLink = el('a', { href: 'api/recording', download: '', hidden: true }, 'download recording');
  private readonly reloadButton = el('button', { type: 'button', hidden: true }, 'back to live');
  private readonly monitor = new ConnectionMonitor(performance.now());
  private droppedSnapshots = 0;
  private info: Info | null = null;
  private source: LiveSource | null = null;
  private history: HistoryState = 'loading';
  /** Whether the URL has a time that cannot be looked up until the history has been loaded. */
  private isLinkPending = true;
  /** Whether the banner has said that a link's moment is missing. */
  private hasReportedLink = false;
  /** Identifies what the panels last drew. An empty key forces a redraw. */
  private drawnKey = '';
  private isDrawScheduled = false;
  private lastFrame_ms = 0;

  constructor(private readonly root: HTMLElement) {
    this.timeBar = new TimeBar({
      toggle: () => this.togglePlayback(),
      step: (count) => this.moveCursor(() => this.cursor.step(count)),
      stepEvent: (direction) => this.moveCursor(() => this.cursor.stepEvent(direction)),
      home: () => this.moveCursor(() => this.cursor.home()),
      end: () => this.moveCursor(() => this.cursor.end(this.isLive())),
      live: () => this.moveCursor(() => this.cursor.follow()),
      seekIndex: (index) => this.moveCursor(() => this.seekIndex(index)),
      setSpeed: (speed) => {
        this.cursor.speed = speed;
      },
      setSpan: (span_ms) => this.moveCursor(() => this.window.resize(span_ms)),
    });
    this.pages = new Pages(this.timeBar.root, this.seek, () => this.scheduleDraw());

    this.buildLayout();
    document.addEventListener('keydown', (event) => this.onKey(event));
    globalThis.addEventListener('hashchange', () => this.navigate());
    this.acceptDroppedFiles();
  }

  /** Moves the cursor to a snapshot. Selecting the newest one of a live stream resumes following the stream. */
  private seekIndex(index: number): void {
    const entry = this.store.entries[index];
    if (!entry) return;

    this.cursor.playing = false;
    if (entry === this.store.last() && this.isLive()) this.cursor.follow();
    else this.cursor.seek(entry.t_ms);
  }

  private isLive(): boolean {
    return this.monitor.connection.kind !== 'playback';
  }

  /** Creates the header and footer, and shows the page that the URL selects. */
  private buildLayout(): void {
    const skipLink = el('button', { type: 'button', class: 'skip' }, 'skip to content');
    skipLink.addEventListener('click', () => this.pages.root.focus());

    const brand = el('h1', {}, 'Covey', el('span', { class: 'sr' }, ': mesh status'));
    const header = el('header', { class: 'top' }, brand, this.pages.nav, this.title, this.nowChip, this.historyChip);
    header.append(this.status, this.timeBar.toggle, this.reloadButton, this.createThemePicker());
    this.reloadButton.addEventListener('click', () => {
      updateRoute({ time: null });
      location.reload();
    });

    this.root.append(skipLink, header, this.banner.root, this.pages.root, this.createFooter());
    this.pages.show(readRoute(location.hash));
    this.watchViewport();
  }

  /** Applies the saved theme, and returns its picker. Canvases do not follow CSS, so every change redraws them. */
  private createThemePicker(): HTMLElement {
    applyTheme(savedTheme());
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => {
      invalidateTheme();
      this.redrawAll();
    });

    const choices: ThemeChoice[] = ['auto', 'light', 'dark'];
    const picker = el('select', { 'aria-label': 'Theme: auto, light or dark', title: 'Theme', class: 'theme' });
    picker.append(...choices.map((name) => el('option', { value: name, selected: name === savedTheme() }, name)));
    picker.addEventListener('change', () => {
      chooseTheme(picker.value as ThemeChoice);
      this.redrawAll();
    });
    return picker;
  }

  /** Creates the footer, with the keyboard help and the controls that save and open recordings. */
  private createFooter(): HTMLElement {
    const fileInput = el('input', {
      type: 'file',
      accept: '.jsonl,.json,.ndjson,.log,text/plain,application/json',
      class: 'sr',
      id: 'open-file',
      'aria-label': 'Open a recording',
    });
    fileInput.addEventListener('change', () => {
      const file = fileInput.files?.[0];
      if (file) void this.openFile(file);
      // Clear the selection, so that choosing the same file again fires another event.
      fileInput.value = '';
    });

    this.downloadLink.addEventListener('click', () => {
      const now_ms = Date.now();
      this.downloadLink.download = `covey-${day(now_ms)}-${moment(now_ms, false, false).replaceAll(':', '')}.jsonl`;
    });

    const help = 'Keyboard: ← → snapshot, shift ← → event, Home, End, space play, [ ] speed, L live.';
    const openLabel = el('label', { class: 'open', for: 'open-file' }, 'open recording');
    const plainLink = el('a', { href: 'plain' }, 'plain page');
    return el('footer', {}, el('p', {}, help), this.downloadLink, openLabel, fileInput, plainLink);
  }

  /** Redraws when the width changes or the browser tab becomes visible. */
  private watchViewport(): void {
    let width = 0;
    new ResizeObserver(() => {
      if (this.root.clientWidth === width) return;
      width = this.root.clientWidth;
      this.redrawAll();
    }).observe(this.root);
    document.addEventListener('visibilitychange', () => this.scheduleDraw());
  }

  begin(): void {
    setInterval(() => this.tick(), TICK_MS);
    void this.connect();
  }

  /** Asks the server whether it offers a live stream or a recording, and loads that. Retries until it responds. */
  private async connect(): Promise<void> {
    const info = await fetchInfo();

    // The user may have opened a recording in the meantime.
    if (!this.isLive()) return;
    if (typeof info === 'string') {
      this.monitor.waiting(`The gateway is not responding (${info}). Retrying.`);
      this.scheduleDraw();
      setTimeout(() => void this.connect(), INFO_RETRY_MS);
      return;
    }

    this.info = info;
    if (info.mode === 'playback') {
      this.monitor.waiting('Loading the recording.');
      this.scheduleDraw();
      this.loadRecording(await fetchRecording(), info.label, true);
      return;
    }

    this.monitor.waiting(`Connected to ${info.label}; waiting for its first snapshot.`);
    this.window.span_ms = LIVE_SPAN_MS;
    this.timeBar.showSpan(LIVE_SPAN_MS);
    this.downloadLink.hidden = false;
    this.source = new LiveSource({
      present: (received) => this.onPresent(received),
      missed: (firstPresent, merged) => {
        this.store.replaceFrom(firstPresent, merged);
        this.scheduleDraw();
      },
      history: (state) => this.onHistory(state),
      dropped: (why) => this.onInvalidSnapshot(why),
      broken: (why) => this.onDisconnect(why),
    });
    void this.source.run();
    this.scheduleDraw();
  }

  private onPresent({ snapshot, json }: Received): void {
    this.store.push(snapshot, json);
    this.monitor.onSnapshot(performance.now());
    this.scheduleDraw();
  }

  private onHistory(state: HistoryState): void {
    const hasChanged = state !== this.history;
    this.history = state;
    attr(this.root, 'data-history', state);
    this.historyChip.hidden = state === 'complete';
    setText(this.historyChip, HISTORY_LABELS[state]);

    if (this.isLinkPending) this.seekToUrl();
    if (hasChanged) this.redrawAll();
  }

  private onInvalidSnapshot(why: string): void {
    this.droppedSnapshots += 1;
    const dropped = `${this.droppedSnapshots} ${pluralize(this.droppedSnapshots, 'snapshot')}`;
    const message = `This page cannot read the gateway's snapshots: ${dropped} dropped so far: ${why}.`;
    this.banner.notify(message, DROPPED_SHOWN_MS);
  }

  private onDisconnect(why: string): void {
    this.monitor.onDisconnect(why, performance.now(), this.store.entries.length > 0);
    this.scheduleDraw();
  }

  /** Shows that the page itself has crashed. This touches as little as possible, because any part may be broken. */
  onCrash(why: string): void {
    if (this.monitor.hasCrashed()) return;
    this.monitor.onCrash(why, performance.now());
    this.source?.stop();
    this.cursor.playing = false;

    attr(this.root, 'data-connection', 'broken');
    attr(this.status, 'data-kind', 'broken');
    setText(this.status, 'broken: reload');
    document.title = 'broken · Covey';
    this.nowChip.hidden = true;
    this.reloadButton.hidden = false;
    setText(this.reloadButton, 'reload');

    this.pages.showCrash(why, this.monitor.connection);
    this.timeBar.showCrash();
  }

  private async openFile(file: File): Promise<void> {
    this.loadRecording(await readRecording(file), file.name, false);
  }

  /**
   * Switches to playback. If `snapshots` is an error message or cannot be processed, the current data stays. `isLinked`
   * says whether the URL's time refers to this recording.
   */
  private loadRecording(snapshots: MeshSnapshot[] | string, label: string, isLinked: boolean): void {
    if (this.monitor.hasCrashed()) return;
    const recording = typeof snapshots === 'string' ? snapshots : storeRecording(snapshots);
    if (typeof recording === 'string') {
      this.banner.notify(`${label} cannot be shown: ${recording}.`);
      return;
    }
    this.source?.stop();
    this.reloadButton.hidden = this.info?.mode !== 'live';
    this.monitor.playback();
    this.info = { mode: 'playback', label, package_version: recording.first()?.snapshot.source.package_version ?? '' };

    this.store.adopt(recording);
    this.downloadLink.hidden = true;
    this.isLinkPending = false;
    this.onHistory('complete');
    this.banner.showConnection('');
    this.banner.notify(describeSkipped(snapshots.length, recording));

    // Show the whole recording, starting at the beginning unless the URL has a time.
    this.window.span_ms = null;
    this.timeBar.showSpan(null);
    this.cursor.live = false;
    this.cursor.start();
    if (isLinked) this.seekToUrl();
    else updateRoute({ time: null });
    this.scheduleDraw();
  }

  /** Moves the cursor to the URL's time. If that moment is not stored, says so instead of showing another one. */
  private seekToUrl(): void {
    const { time } = readRoute(location.hash);
    this.isLinkPending = time !== null && this.history === 'loading';
    if (!time || this.isLinkPending) return;

    const t_ms = 't_s' in time ? this.store.origin_ms() + time.t_s * 1000 : time.at_ms;
    if (this.store.covers(t_ms) && ('at_ms' in time || !this.isLive())) {
      if (this.hasReportedLink) this.banner.notify('');
      this.hasReportedLink = false;
      this.cursor.seek(t_ms);
      return;
    }

    if (this.isLive()) this.cursor.follow();
    this.hasReportedLink = true;
    this.banner.notify(describeMissingMoment(time, this.isLive()));
    updateRoute({ time: null });
  }

  /** Handles a URL change. If the URL has no time, the cursor stays where it is. */
  private navigate(): void {
    this.pages.show(readRoute(location.hash));
    this.seekToUrl();
    if (!this.isLinkPending) this.moveCursor(() => {});
  }

  /** Writes the cursor position to the URL, so that the current view can be shared. */
  private updateUrl(): void {
    let time: Route['time'] = null;
    if (!this.isLive()) time = { t_s: Math.round(this.cursor.t_ms() - this.store.origin_ms()) / 1000 };
    else if (!this.cursor.live) time = { at_ms: Math.round(this.cursor.t_ms()) };

    updateRoute({ time });
  }

  /** Runs a user action that changes the displayed time, and then updates the page and the URL. */
  private moveCursor(action: () => void): void {
    if (this.store.entries.length === 0) return;
    this.isLinkPending = false;
    action();
    this.redrawAll();
    if (!this.cursor.playing) this.updateUrl();
  }

  private togglePlayback(): void {
    this.moveCursor(() => {
      if (this.cursor.playing || (this.cursor.live && this.isLive())) this.cursor.pause();
      else {
        this.cursor.play();
        this.lastFrame_ms = performance.now();
      }
    });
  }

  /** Handles the global keyboard shortcuts, unless the focused element needs the key itself. */
  private onKey(event: KeyboardEvent): void {
    const target = event.target instanceof HTMLElement ? event.target : document.body;
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    if (target.closest('input[type=search], select, textarea')) return;
    // Arrow keys scroll a table that is wider than the window.
    if (target.matches('.scroll') && target.scrollWidth > target.clientWidth) return;

    const action = this.shortcut(event);
    if (action) {
      event.preventDefault();
      this.moveCursor(action);
    } else if (event.key === ' ' && !target.closest('button, summary, a, label')) {
      event.preventDefault();
      this.togglePlayback();
    }
  }

  /** Returns the cursor action that a key is bound to, if any. */
  private shortcut({ key, shiftKey, target }: KeyboardEvent): (() => void) | null {
    switch (key) {
      case 'ArrowLeft':
      case 'ArrowRight': {
        const direction = key === 'ArrowLeft' ? -1 : 1;
        if (shiftKey) return () => this.cursor.stepEvent(direction);
        // The time slider handles plain arrow keys natively.
        return target instanceof HTMLInputElement ? null : () => this.cursor.step(direction);
      }
      case 'Home':
        return () => this.cursor.home();
      case 'End':
        return () => this.cursor.end(this.isLive());
      case 'l':
        return () => {
          if (this.isLive()) this.cursor.follow();
        };
      case '[':
        return () => this.changeSpeed(-1);
      case ']':
        return () => this.changeSpeed(1);
      default:
        return null;
    }
  }

  private changeSpeed(step: 1 | -1): void {
    const index = SPEEDS.findIndex((speed) => speed === this.cursor.speed);
    this.cursor.speed = SPEEDS[Math.max(0, Math.min(SPEEDS.length - 1, index + step))] ?? 1;
    this.timeBar.showSpeed(this.cursor.speed);
  }

  private acceptDroppedFiles(): void {
    document.addEventListener('dragover', (event) => {
      event.preventDefault();
      this.root.dataset['drop'] = 'true';
    });
    document.addEventListener('dragleave', (event) => {
      if (!event.relatedTarget) delete this.root.dataset['drop'];
    });

    document.addEventListener('drop', (event) => {
      event.preventDefault();
      delete this.root.dataset['drop'];
      const dropped = event.dataTransfer?.files[0];
      if (dropped) void this.openFile(dropped);
    });
  }

  /** Runs periodically to detect a silent gateway, and to refresh the age of stale data. */
  private tick(): void {
    if (this.monitor.hasCrashed()) return;
    if (this.monitor.tick(performance.now())) this.scheduleDraw();
    if (this.monitor.connection.kind === 'broken') this.scheduleDraw();
  }

  private redrawAll(): void {
    this.drawnKey = '';
    this.scheduleDraw();
  }

  /** Schedules one draw for the next animation frame, unless the tab is hidden. Its title is visible even then. */
  private scheduleDraw(): void {
    if (this.monitor.hasCrashed()) return;
    this.drawTabTitle();

    if (this.isDrawScheduled || document.hidden) return;
    this.isDrawScheduled = true;
    requestAnimationFrame(() => {
      this.isDrawScheduled = false;
      this.draw();
    });
  }

  /** Gathers everything that the panels need to draw the snapshot at the cursor. Returns `null` if there is none. */
  private scene(): Scene | null {
    const entry = this.store.entries[this.cursor.index()];
    if (!entry) return null;
    const snapshot = this.store.unpack(entry);
    return {
      store: this.store,
      cursor: this.cursor,
      window: this.window,
      entry,
      snapshot,
      order: displayOrder(snapshot.gateways),
      simulated: snapshot.source.kind === 'simulated',
      connection: this.monitor.connection,
      quiet_ms: this.monitor.quiet_ms(performance.now()),
    };
  }

  /** Draws one frame. During playback, this also advances the cursor and schedules the next frame. */
  private draw(): void {
    if (this.monitor.hasCrashed()) return;
    const { connection } = this.monitor;
    this.advancePlayback();
    this.window.update(this.store, this.cursor);

    const scene = this.scene();
    attr(this.root, 'data-connection', connection.kind);
    if (!scene) {
      const why = connection.kind === 'waiting' ? connection.why : 'Waiting for the first snapshot.';
      this.pages.waiting(why);
      setText(this.status, 'waiting');
      return;
    }

    // Repainting the panels is expensive, so skip it if only the cursor line moved.
    const key = [
      this.store.version,
      scene.entry.snapshot.seq,
      scene.entry.t_ms,
      scene.window.from_ms,
      scene.window.to_ms,
      connection.kind,
      this.cursor.live,
    ].join();
    const isNew = key !== this.drawnKey && (this.drawnKey === '' || !skipsPanels(scene));
    if (isNew) this.drawnKey = key;

    this.drawHeader(scene);
    this.timeBar.draw(scene);
    this.pages.draw(scene, isNew);
    if (this.cursor.playing) this.scheduleDraw();
  }

  private advancePlayback(): void {
    if (!this.cursor.playing) return;
    const now = performance.now();
    this.cursor.tick(Math.min(FRAME_MS_MAX, now - this.lastFrame_ms), this.isLive());
    this.lastFrame_ms = now;
    if (!this.cursor.playing) this.updateUrl();
  }

  /** Shows the current verdict, or in a recording the one at the cursor. */
  private drawTabTitle(): void {
    const entry = this.isLive() ? this.store.last() : this.store.entries[this.cursor.index()];
    if (!entry) return;

    const isBroken = this.monitor.connection.kind === 'broken';
    const title = `${isBroken ? 'disconnected' : headlineVerdict(entry.snapshot)} · Covey · ${this.info?.label ?? ''}`;
    if (document.title !== title) document.title = title;
  }

  /** Updates the source label, the connection status and the banner. */
  private drawHeader(scene: Scene): void {
    const { snapshot, connection, quiet_ms, simulated } = scene;
    const { cluster, viewer } = snapshot.source;
    const label = this.info?.label ?? viewer ?? '';
    const isBroken = connection.kind === 'broken';

    if (connection.kind === 'playback') {
      const clusterNote = cluster && !simulated ? `, cluster ${cluster}` : '';
      const dateNote = simulated ? '' : `, recorded on ${day(snapshot.t_ms)}`;
      setRich(this.title, `playback of ${label}${clusterNote}${dateNote}`);
      setText(this.status, 'playback');
    } else {
      setRich(this.title, `cluster ${cluster}, reported by ${viewer ?? 'all gateways'}`);
      setText(this.status, isBroken ? 'disconnected' : 'live');
    }
    attr(this.status, 'data-kind', connection.kind);

    const quiet_s = Math.floor(quiet_ms / 1000);
    this.banner.showConnection(
      isBroken
        ? `Disconnected (${connection.why}), last snapshot ${quiet_s} s ago. The panels show that snapshot.`
        : '',
    );
    this.drawNowChip(scene);
  }

  /** Keeps the current verdict visible while the user looks at an earlier moment of a live stream. */
  private drawNowChip({ snapshot, entry, connection, cursor, simulated, store }: Scene): void {
    const newest = store.last()?.snapshot;
    const isPast = !cursor.live && connection.kind !== 'playback' && newest !== undefined;
    this.nowChip.hidden = !isPast;
    if (!isPast) return;

    if (connection.kind === 'broken') {
      attr(this.nowChip, 'data-word', 'unknown');
      setText(this.nowChip, 'now: unknown');
      return;
    }

    // The cursor's timeline runs ahead of the gateway's clock if that clock was ever set back.
    const gatewayTime_ms = cursor.t_ms() - (entry.t_ms - snapshot.t_ms);
    const verdict = headlineVerdict(newest);
    attr(this.nowChip, 'data-word', verdictClass(verdict));
    setText(this.nowChip, `now: ${verdict} · the cursor is at ${moment(gatewayTime_ms, simulated)}`);
  }
}
