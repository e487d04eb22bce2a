// Canvas helpers: high-DPI sizing and fill patterns.
import { theme } from './theme';

export interface Surface {
  canvas: HTMLCanvasElement;
  context: CanvasRenderingContext2D;
  width: number;
  height: number;
}

/** Resizes and clears a canvas. The returned context draws in CSS pixels, at the screen's full resolution. */
export function surface(canvas: HTMLCanvasElement, width: number, height: number): Surface {
  const scale = Math.max(1, window.devicePixelRatio || 1);
  const deviceWidth = Math.max(1, Math.round(width * scale));
  const deviceHeight = Math.max(1, Math.round(height * scale));
  if (canvas.width !== deviceWidth || canvas.height !== deviceHeight) {
    canvas.width = deviceWidth;
    canvas.height = deviceHeight;
  }
  canvas.style.width = `${width}px`;
  canvas.style.height = `${height}px`;

  const context = canvas.getContext('2d');
  if (!context) throw new Error('this browser does not support 2D canvases');
  context.setTransform(scale, 0, 0, scale, 0, 0);
  context.clearRect(0, 0, width, height);
  context.textBaseline = 'middle';
  return { canvas, context, width, height };
}

export function font(size: number, weight = 400): string {
  return `${weight} ${size}px ${theme().font}`;
}

const patterns = new Map<string, CanvasPattern | string>();

/** Returns a repeating pattern of the square tile that `draw` paints. Falls back to a solid colour. */
function cachedPattern(
  key: string,
  size: number,
  draw: (context: CanvasRenderingContext2D) => void,
): CanvasPattern | string {
  const scale = Math.max(1, window.devicePixelRatio || 1);
  const cacheKey = `${key} ${size} ${scale} ${theme().dark}`;
  const cached = patterns.get(cacheKey);
  if (cached) return cached;

  const canvas = document.createElement('canvas');
  canvas.width = canvas.height = Math.round(size * scale);
  const context = canvas.getContext('2d');
  if (!context) return theme().faint;
  context.scale(canvas.width / size, canvas.width / size);
  draw(context);

  // The tile was drawn in device pixels, so scale it back to CSS pixels.
  const pattern = context.createPattern(canvas, 'repeat');
  pattern?.setTransform(new DOMMatrix().scale(size / canvas.width));
  const fill = pattern ?? theme().faint;
  patterns.set(cacheKey, fill);
  return fill;
}

function strokeLines(context: CanvasRenderingContext2D, lines: [number, number, number, number][]): void {
  context.beginPath();
  for (const [x0, y0, x1, y1] of lines) {
    context.moveTo(x0, y0);
    context.lineTo(x1, y1);
  }
  context.stroke();
}

/** Returns the hatching that marks unknown values. */
export function hatch(): CanvasPattern | string {
  return cachedPattern('hatch', 6, (context) => {
    context.strokeStyle = theme().faint;
    context.lineWidth = 1;
    strokeLines(context, [
      [-1, 7, 7, -1],
      [-1, 1, 1, -1],
      [5, 7, 7, 5],
    ]);
  });
}
