// The time bar, with the playback buttons, the time slider, and the speed and time range selectors.
//
// On a live page, the bar is folded away until the user opens it or goes back in time.
import { SPEEDS } from './cursor';
import { attr, el, setText, svg } from './dom';
import { duration, moment } from './format';
import type { Scene } from './panel';

/** The actions that the time bar's controls trigger. */
export interface Commands {
  toggle(): void;
  step(count: number): void;
  stepEvent(direction: 1 | -1): void;
  home(): void;
  end(): void;
  live(): void;
  seekIndex(index: number): void;
  setSpeed(value: number): void;
  setSpan(ms: number | null): void;
}

const ICONS: Record<string, string> = {
  play: 'M5 3l9 5-9 5z',
  pause: 'M4 3h3v10H4zM9 3h3v10H9z',
  back: 'M11 3L5 8l6 5z',
  on: 'M5 3l6 5-6 5z',
  home: 'M3 3h2v10H3zM13 3L6 8l7 5z',
  end: 'M11 3h2v10h-2zM3 3l7 5-7 5z',
  eventBack: 'M14 3L9 8l5 5zM4 5l3 3-3 3-3-3z',
  eventOn: 'M2 3l5 5-5 5zM12 5l3 3-3 3-3-3z',
};
const SPANS: [string, number | null][] = [
  ['1 min', 60_000],
  ['3 min', 180_000],
  ['10 min', 600_000],
  ['30 min', 1_800_000],
  ['all', null],
];

export class TimeBar {
  readonly root: HTMLElement;
  /** The button in the page header that opens and closes the bar. */
  readonly toggle = el('button', { type: 'button', 'aria-expanded': 'false', hidden: true }, 'History');
  private readonly playIcon = svg('path', { d: ICONS['play'] });
  private readonly play: HTMLButtonElement;
  private readonly live: HTMLButtonElement;
  private readonly slider = el('input', {
    type: 'range',
    min: 0,
    max: 0,
    step: 1,
    value: 0,
    'aria-label': 'Time cursor, snapshot by snapshot',
  });
  private readonly time = el('output', { class: 'cursor-time' }, '–');
  private readonly speed = el(
    'select',
    { 'aria-label': 'Playback speed' },
    ...SPEEDS.map((value) => el('option', { value, selected: value === 1 }, `${value}×`)),
  );
  private readonly span = el(
    'select',
    { 'aria-label': 'Time range' },
    ...SPANS.map(([text, ms]) => el('option', { value: ms ?? 'all' }, text)),
  );

  /** Creates the controls, and connects each to its command. */
  constructor(commands: Commands) {
    this.play = iconButton('play', 'Play or pause (space)', () => commands.toggle(), this.playIcon);
    this.live = el(
      'button',
      { type: 'button', class: 'live', title: 'Follow the latest snapshot (L)' },
      el('span', { class: 'pulse', 'aria-hidden': 'true' }),
      'live',
    );

    this.toggle.addEventListener('click', () => {
      const isOpen = !this.root.hidden;
      this.setOpen(!isOpen);
      if (isOpen) commands.live();
    });
    this.live.addEventListener('click', () => commands.live());
    this.slider.addEventListener('input', () => commands.seekIndex(Number(this.slider.value)));
    this.speed.addEventListener('change', () => commands.setSpeed(Number(this.speed.value)));
    this.span.addEventListener('change', () =>
      commands.setSpan(this.span.value === 'all' ? null : Number(this.span.value)),
    );

    const buttons = el(
      'div',
      { class: 'transport', role: 'group', 'aria-label': 'Playback' },
      iconButton('home', 'To the start (Home)', () => commands.home()),
      iconButton('eventBack', 'Previous event (Shift ←)', () => commands.stepEvent(-1)),
      iconButton('back', 'Previous snapshot (←)', () => commands.step(-1)),
      this.play,
      iconButton('on', 'Next snapshot (→)', () => commands.step(1)),
      iconButton('eventOn', 'Next event (Shift →)', () => commands.stepEvent(1)),
      iconButton('end', 'To the end (End)', () => commands.end()),
    );
    this.root = el(
      'nav',
      { class: 'timebar', 'aria-label': 'Time', hidden: true },
      buttons,
      this.time,
      this.slider,
      this.live,
      this.speed,
      this.span,
    );
  }

  private setOpen(isOpen: boolean): void {
    this.root.hidden = !isOpen;
    attr(this.toggle, 'aria-expanded', String(isOpen));
  }

  showSpan(ms: number | null): void {
    this.span.value = ms === null ? 'all' : String(ms);
  }

  showSpeed(value: number): void {
    this.speed.value = String(value);
  }

  /** Marks the live indicator as broken after the page has crashed. */
  showCrash(): void {
    attr(this.live, 'data-broken', 'true');
  }

  /** Updates the controls to match the cursor and the connection. */
  draw({ cursor, store, simulated, snapshot, entry, connection }: Scene): void {
    const isPlayback = connection.kind === 'playback';
    this.toggle.hidden = isPlayback;
    if (isPlayback || !cursor.live) this.setOpen(true);

    const isAdvancing = cursor.playing || (cursor.live && !isPlayback);
    attr(this.playIcon, 'd', ICONS[isAdvancing ? 'pause' : 'play'] ?? '');

    // The cursor's timeline runs ahead of the gateway's clock if that clock was ever set back.
    const clockShift_ms = entry.t_ms - snapshot.t_ms;
    const time = moment(cursor.live ? snapshot.t_ms : cursor.t_ms() - clockShift_ms, simulated);
    const behind_ms = (store.last()?.t_ms ?? 0) - cursor.t_ms();
    setText(this.time, isPlayback || cursor.live ? time : `${time} (−${duration(behind_ms)})`);

    this.slider.max = String(Math.max(0, store.entries.length - 1));
    this.slider.value = String(cursor.index());
    this.slider.setAttribute('aria-valuetext', `${time}, ${snapshot.verdict.word}`);

    this.live.hidden = isPlayback;
    attr(this.live, 'aria-pressed', String(cursor.live));
    attr(this.live, 'data-broken', connection.kind === 'broken' ? 'true' : null);
  }
}

function iconButton(icon: string, title: string, onClick: () => void, path?: SVGElement): HTMLButtonElement {
  const button = el(
    'button',
    { type: 'button', title, 'aria-label': title, class: `t-${icon}` },
    svg('svg', { viewBox: '0 0 16 16', 'aria-hidden': 'true' }, path ?? svg('path', { d: ICONS[icon] })),
  );
  button.addEventListener('click', onClick);
  return button;
}
