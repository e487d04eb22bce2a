// The page: header, panels, keys and buttons, scheduling of drawing.
import { Standing, guard } from './connection';
import { Cursor, SPEEDS, Window, readLink } from './cursor';
import { attr, el, setText } from './dom';
import type { Info, MeshSnapshot } from './snapshot';
import { moment } from './format';
import { order } from './order';
import { Overview } from './overview/overview';
import type { Panel, Scene } from './panel';
import { Clocks } from './panels/clocks';
import { Cuts } from './panels/cuts';
import { Effect } from './panels/effect';
import { Events } from './panels/events';
import { Matrix } from './panels/matrix';
import { Propagation } from './panels/propagation';
import { Ribbon } from './panels/ribbon';
import { Traffic } from './panels/traffic';
import { Workers } from './panels/workers';
import { Live, file, info, recording } from './source';
import { Store, hold, lost } from './store';
import { apply, choice, choose, forget, wordClass, type Choice } from './theme';
import { TimeBar } from './timebar';

const LIVE_SPAN_MS = 180_000;
const INFO_AGAIN_MS = 2000;
const TICK_MS = 250;
/** Time for which a message about a dropped snapshot is shown. */
const DROPPED_SHOWN_MS = 10_000;

export function start(root: HTMLElement): void {
  const app = new App(root);
  guard(globalThis, (why) => app.failed(why));
  app.begin();
}

/** Returns the verdict about requests if they fail, and else that about the mesh. */
function worstWord({ serving, verdict }: MeshSnapshot): string {
  return serving.word === 'failing' || serving.word === 'outage' ? serving.word : verdict.word;
}

class App {
  private readonly store = new Store();
  private readonly cursor = new Cursor(this.store);
  private readonly window = new Window();
  private readonly overview = new Overview();
  private readonly seek = (t_ms: number): void => this.act(() => { this.cursor.playing = false; this.cursor.seek(t_ms); });
  private readonly panels: Panel[] = [];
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
    const header = el('header', { class: 'top' }, brand, this.title, this.nowChip, el('span', { class: 'grow' }), this.status, this.back, el('label', { class: 'open', for: 'open-file' }, 'open recording'), open, theme, el('a', { href: 'plain', class: 'plain' }, 'plain page'));
    this.root.append(
      el('a', { class: 'skip', href: '#overview' }, 'skip to the verdicts'), header, this.banner, el('main', {}, this.overview.root, this.bar.root, ...this.sections()),
      el('footer', {}, 'Keys: ← → snapshot, shift ← → event, Home, End, space play, [ ] speed, L live. To show a recording, drop it onto the page. To create one: curl HOST:9080/api/recording > FILE'));
    this.watchSight();
  }

  /** Returns the panels about convergence, and the details, which are closed at first. */
  private sections(): HTMLElement[] {
    const add = (panel: Panel): HTMLElement => { this.panels.push(panel); return panel.root; };
    const column = (name: string, ...panels: Panel[]): HTMLElement => el('div', { class: `column ${name}` }, ...panels.map(add));
    const convergence = el('div', { class: 'panels' },
      column('moment', new Matrix()), column('time', new Ribbon(this.seek), new Propagation(this.seek)), add(new Workers()), add(new Events(this.seek)));
    const details = el('details', { id: 'details' },
      el('summary', {}, 'Protocol details', el('span', {}, 'predictions, clocks, evictions, repair and traffic')),
      el('div', { class: 'panels' }, column('moment', new Effect(this.seek), new Clocks()), column('time', new Cuts(this.seek), new Traffic(this.seek))));
    details.addEventListener('toggle', () => this.again());
    return [convergence, details];
  }

  /** Panels are drawn when they become visible. */
  private watchSight(): void {
    const sight = new IntersectionObserver((changes) => {
      for (const change of changes) {
        const panel = this.panels.find(({ root }) => root === change.target);
        if (!panel) continue;
        panel.visible = change.isIntersecting;
        if (panel.visible && panel.due) this.request();
      }
    }, { rootMargin: '500px' });
    this.panels.forEach(({ root }) => sight.observe(root));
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
    this.live = new Live({ snapshot: (snapshot) => this.snapshot(snapshot), dropped: (why) => this.dropped(why), broken: (why) => this.broken(why) });
    this.live.start();
    this.request();
  }

  private snapshot(snapshot: MeshSnapshot): void {
    const wasEmpty = this.store.entries.length === 0;
    this.store.push(snapshot);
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
    this.overview.failed(why);
    this.bar.failed();
    for (const panel of this.panels) panel.mark(this.standing.connection, 0);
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
    // A recording is used through its controls, so they come first.
    this.overview.root.before(this.bar.root);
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
    const link = readLink(location.hash);
    if (!link) return;
    this.cursor.seek('t_s' in link ? this.store.origin_ms() + link.t_s * 1000 : link.at_ms);
  }

  private writeLink(): void {
    let hash = '';
    if (!this.isLive()) hash = `#t=${Math.round(this.cursor.t_ms() - this.store.origin_ms()) / 1000}`;
    else if (!this.cursor.live) hash = `#at=${Math.round(this.cursor.t_ms())}`;
    if (location.hash !== hash) history.replaceState(null, '', hash === '' ? location.pathname + location.search : hash);
  }

  private act(what: () => void): void {
    if (this.store.entries.length === 0) return;
    what();
    this.request();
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
    globalThis.addEventListener('hashchange', () => { this.restoreLink(); this.request(); });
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
    if (document.hidden) return;
    const scene = this.scene();
    if (!scene) return;
    if (scene.connection.kind === 'broken') {
      this.overview.draw(scene);
      this.head(scene);
      for (const panel of this.panels) panel.mark(scene.connection, scene.quiet_ms);
    }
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
    const { snapshot } = entry;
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
      this.overview.waiting(why);
      setText(this.status, 'waiting');
      this.panels.forEach((panel) => panel.waiting(why));
      return;
    }
    const made = `${this.store.version} ${scene.entry.snapshot.seq} ${scene.entry.t_ms} ${scene.window.from_ms} ${scene.window.to_ms} ${connection.kind} ${this.cursor.live}`;
    const isNew = made !== this.drawn;
    this.drawn = made;
    this.head(scene);
    this.overview.draw(scene);
    this.bar.draw(scene);
    for (const panel of this.panels) {
      if (isNew) panel.due = true;
      // A hidden panel never becomes visible by scrolling, so it must look for new data.
      if (panel.due && (panel.visible || panel.root.hidden)) panel.draw(scene);
      else if (panel.visible) panel.move(scene);
      if (isNew && !panel.visible) panel.mark(scene.connection, scene.quiet_ms);
    }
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
