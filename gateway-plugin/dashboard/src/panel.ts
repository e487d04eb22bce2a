// The base class for all panels. It provides the heading, the legend, and the waiting, empty and disconnected states.
import type { Connection } from './connection';
import type { Cursor, TimeWindow } from './cursor';
import { attr, el, setRich, setText } from './dom';
import { withTooltip } from './glossary';
import type { MeshSnapshot } from './snapshot';
import type { Entry, Store } from './store';

/** Everything that a panel needs to draw one frame. */
export interface Scene {
  store: Store;
  cursor: Cursor;
  window: TimeWindow;
  /** The store entry at the cursor. */
  entry: Entry;
  snapshot: MeshSnapshot;
  /** The indices of `snapshot.gateways`, in display order. */
  order: number[];
  simulated: boolean;
  connection: Connection;
  /** The time since the last snapshot arrived, or 0 during playback. */
  quiet_ms: number;
}

export abstract class Panel {
  readonly root: HTMLElement;
  protected readonly head: HTMLElement;
  protected readonly legend = el('div', { class: 'legend' });
  protected readonly body = el('div', { class: 'body' });
  private readonly badge = el('span', { class: 'badge', hidden: true });
  private readonly empty = el('p', { class: 'empty' }, 'Waiting for the first snapshot.');
  /** Whether the panel is in or near the viewport. */
  visible = true;
  /** Whether the data changed since the panel was last drawn. */
  needsRedraw = true;
  /** Whether the panel explains why it has no data, instead of hiding itself. */
  protected showsWhenEmpty = false;

  constructor(
    readonly id: string,
    title: string,
    hint: string,
  ) {
    this.head = el('header', {}, el('h2', { id: `${id}-title` }, withTooltip(title, hint)), this.badge, this.legend);
    this.root = el(
      'section',
      { class: 'panel', id, 'aria-labelledby': `${id}-title`, 'data-state': 'waiting' },
      this.head,
      this.empty,
      this.body,
    );
    this.body.hidden = true;
  }

  /** Draws the panel's content and returns `null`, or returns a message that explains why there is no data. */
  protected abstract paint(scene: Scene): string | null;

  /** Updates only the cursor position, which is much cheaper than `draw`. */
  moveCursor(_scene: Scene): void {}

  /** Paints the panel, and switches between its content and its empty state. */
  draw(scene: Scene): void {
    this.needsRedraw = false;
    // Unhide the panel first, because a hidden element has no width to paint into.
    this.root.hidden = this.body.hidden = false;
    const emptyMessage = this.paint(scene);
    const isEmpty = emptyMessage !== null;

    // To keep the layout from jumping, do not hide a panel that has the focus, or one that is empty only because the
    // store discarded an old snapshot's details.
    const mustStay = this.showsWhenEmpty || scene.entry.tables === '' || this.root.contains(document.activeElement);
    this.root.hidden = isEmpty && !mustStay;
    this.body.hidden = isEmpty;
    this.empty.hidden = !isEmpty;
    if (isEmpty) setRich(this.empty, emptyMessage);

    this.showState(scene.connection, scene.quiet_ms, isEmpty);
    this.moveCursor(scene);
  }

  /** Sets the state that the style sheet uses. While disconnected, also shows how old the data is. */
  showState(connection: Connection, quiet_ms: number, isEmpty = this.root.dataset['empty'] === 'true'): void {
    const isBroken = connection.kind === 'broken';
    let state = isEmpty ? 'empty' : 'ok';
    if (isBroken) state = 'disconnected';
    else if (connection.kind === 'waiting') state = 'waiting';

    this.root.dataset['empty'] = String(isEmpty);
    attr(this.root, 'data-state', state);
    this.badge.hidden = !isBroken;
    if (isBroken) setText(this.badge, `${Math.floor(quiet_ms / 1000)} s old`);
  }

  waiting(why: string): void {
    this.body.hidden = true;
    this.empty.hidden = false;
    setText(this.empty, why);
    attr(this.root, 'data-state', 'waiting');
  }
}
