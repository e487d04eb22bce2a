// A panel: heading, state, legend and body. The scene contains the data for drawing.
import type { Connection } from './connection';
import type { Cursor, Window } from './cursor';
import { attr, el, setRich, setText } from './dom';
import { explained } from './glossary';
import type { MeshSnapshot } from './snapshot';
import type { Entry, Store } from './store';

/** Data for drawing. */
export interface Scene {
  store: Store;
  cursor: Cursor;
  window: Window;
  /** Entry at the cursor. */
  entry: Entry;
  snapshot: MeshSnapshot;
  /** Positions in `snapshot.gateways` in the order of drawing. */
  order: number[];
  simulated: boolean;
  connection: Connection;
  /** Milliseconds since the last snapshot; 0 in playback. */
  quiet_ms: number;
}

export abstract class Panel {
  readonly root: HTMLElement;
  protected readonly head: HTMLElement;
  protected readonly legend = el('div', { class: 'legend' });
  protected readonly body = el('div', { class: 'body' });
  private readonly badge = el('span', { class: 'badge', hidden: true });
  private readonly empty = el('p', { class: 'empty' }, 'Waiting for the first snapshot.');
  visible = true;
  /** It was changed while it was not visible. */
  due = true;
  /** Without data, it shows the reason instead of being hidden. */
  protected staysIfEmpty = false;

  constructor(readonly id: string, title: string, hint: string) {
    this.head = el('header', {}, el('h2', { id: `${id}-title` }, explained(title, hint)), this.badge, this.legend);
    this.root = el('section', { class: 'panel', id, 'aria-labelledby': `${id}-title`, 'data-state': 'waiting' }, this.head, this.empty, this.body);
    this.body.hidden = true;
  }

  /** Draws the panel. Returns a sentence if there is no data; the panel is then hidden. */
  protected abstract paint(scene: Scene): string | null;

  /** Updates the position of the cursor. */
  move(_scene: Scene): void {}

  draw(scene: Scene): void {
    this.due = false;
    // The width of the body is only available if it is visible.
    this.root.hidden = this.body.hidden = false;
    const nothing = this.paint(scene);
    // A panel stays while it is in use, and while the cursor is at a snapshot whose tables were removed, so that the page does not jump.
    this.root.hidden = nothing !== null && !this.staysIfEmpty && scene.entry.tables !== '' && !this.root.contains(document.activeElement);
    this.body.hidden = nothing !== null;
    this.empty.hidden = nothing === null;
    if (nothing !== null) setRich(this.empty, nothing);
    this.mark(scene.connection, scene.quiet_ms, nothing !== null);
    this.move(scene);
  }

  /** Shows the state of the data: waiting, current, empty or disconnected. */
  mark(connection: Connection, quiet_ms: number, isEmpty = this.root.dataset['empty'] === 'true'): void {
    this.root.dataset['empty'] = String(isEmpty);
    const broken = connection.kind === 'broken';
    attr(this.root, 'data-state', broken ? 'disconnected' : connection.kind === 'waiting' ? 'waiting' : isEmpty ? 'empty' : 'ok');
    this.badge.hidden = !broken;
    if (broken) setText(this.badge, `${Math.floor(quiet_ms / 1000)} s old`);
  }

  waiting(why: string): void {
    this.body.hidden = true;
    this.empty.hidden = false;
    setText(this.empty, why);
    attr(this.root, 'data-state', 'waiting');
  }
}
