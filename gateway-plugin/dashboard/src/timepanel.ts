// The base class for panels with a time axis. They share one scale and cursor line, and dragging moves the cursor.
import { el } from './dom';
import { Panel, type Scene } from './panel';

/** The height of the time axis labels. */
export const AXIS_PX = 20;
export const RIGHT_MARGIN_PX = 10;
/** The minimum distance between time axis labels. */
export const TICK_PX = 58;

/** Returns the width reserved for labels to the left of a chart. */
export function gutter(width: number): number {
  return width < 480 ? 62 : 88;
}

/** Maps the visible time range to x coordinates between `left` and `right`. */
export interface TimeScale {
  left: number;
  right: number;
  from_ms: number;
  to_ms: number;
  x(t_ms: number): number;
}

export function timeScale(scene: Scene, width: number): TimeScale {
  const left = gutter(width);
  const right = width - RIGHT_MARGIN_PX;
  const { from_ms, to_ms } = scene.window;
  const pxPerMs = (right - left) / Math.max(1, to_ms - from_ms);
  return { left, right, from_ms, to_ms, x: (t_ms) => left + (t_ms - from_ms) * pxPerMs };
}

export type Seek = (t_ms: number) => void;

export abstract class TimePanel extends Panel {
  /** The container for the panel's charts, which the cursor line spans. */
  protected readonly plot = el('div', { class: 'plot' });
  private readonly cursorLine = el('div', { class: 'cursor-line', 'aria-hidden': 'true' });
  private lastScene: Scene | null = null;

  constructor(
    id: string,
    title: string,
    hint: string,
    private readonly seek: Seek,
  ) {
    super(id, title, hint);
    this.plot.append(this.cursorLine);
    this.body.append(this.plot);

    // A finger that moves is scrolling the page, so only a tap moves the cursor.
    this.plot.addEventListener('click', (event) => this.seekToPointer(event));

    // Capture the mouse, so that a drag continues outside the chart.
    this.plot.addEventListener('pointerdown', (event) => {
      if (event.button !== 0 || event.pointerType === 'touch') return;
      this.plot.setPointerCapture(event.pointerId);
      this.seekToPointer(event);
    });
    this.plot.addEventListener('pointermove', (event) => {
      if (event.pointerType !== 'touch' && this.plot.hasPointerCapture(event.pointerId)) this.seekToPointer(event);
    });
  }

  private seekToPointer(event: MouseEvent): void {
    if (!this.lastScene) return;
    const box = this.plot.getBoundingClientRect();
    const { left, right, from_ms, to_ms } = timeScale(this.lastScene, box.width);
    const fraction = (event.clientX - box.left - left) / (right - left);
    this.seek(from_ms + Math.max(0, Math.min(1, fraction)) * (to_ms - from_ms));
  }

  override draw(scene: Scene): void {
    this.lastScene = scene;
    super.draw(scene);
  }

  override moveCursor(scene: Scene): void {
    this.lastScene = scene;
    const width = this.plot.clientWidth;
    const x = timeScale(scene, width).x(scene.cursor.t_ms());
    this.cursorLine.style.transform = `translateX(${Math.round(x)}px)`;
    this.cursorLine.hidden = width === 0 || x < gutter(width) - 1 || x > width - RIGHT_MARGIN_PX + 1;
    this.cursorLine.dataset['live'] = String(scene.cursor.live);
  }
}

/** Returns whether a time label centred at `x` stays within the chart. */
export function labelFits(x: number, left: number, right: number): boolean {
  return x >= left + 24 && x <= right - 18;
}
