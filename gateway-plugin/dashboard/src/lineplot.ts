// A time series line chart. Wraps uPlot, and applies the dashboard's shared time axis and theme.
import uPlot from 'uplot';

import { font } from './canvas';
import { el } from './dom';
import { moment, ticks } from './format';
import type { Scene } from './panel';
import { theme } from './theme';
import { AXIS_PX, RIGHT_MARGIN_PX, TICK_PX, gutter, labelFits } from './timepanel';

export interface LineSpec {
  label: string;
  /** An index into the theme's series colours. */
  colour: number;
  dash?: number[];
  fill?: boolean;
}

export interface PlotSpec {
  lines: LineSpec[];
  height: number;
  /** Formats a y-axis label. */
  formatTick(value: number): string;
  /** A fixed maximum for the y axis. */
  max?: number;
  /** The y axis reaches at least this value, and grows with the data. */
  softMax?: number;
  /** Draws over the lines, in CSS pixels. */
  overlay?(context: CanvasRenderingContext2D): void;
}

type Values = (number | null)[];

export class LinePlot {
  readonly root = el('div', { class: 'lines' });
  private plot: uPlot | null = null;
  /** Identifies the theme and layout that `plot` was created with. */
  private styleKey = '';
  private scene: Scene | null = null;

  constructor(private readonly spec: PlotSpec) {}

  /** Draws one series of values per line. `times` are in milliseconds, and `null` values leave gaps. */
  draw(scene: Scene, width: number, times: number[], values: Values[]): void {
    this.scene = scene;
    const height = this.spec.height + AXIS_PX;

    // uPlot fixes its options at construction, so a style change needs a new instance.
    const styleKey = `${theme().dark} ${theme().ink} ${window.devicePixelRatio} ${gutter(width)}`;
    if (!this.plot || this.styleKey !== styleKey) {
      this.plot?.destroy();
      this.plot = new uPlot(this.options(width, height), [times, ...values] as uPlot.AlignedData, this.root);
      this.styleKey = styleKey;
    } else {
      if (this.plot.width !== width || this.plot.height !== height) this.plot.setSize({ width, height });
      this.plot.setData([times, ...values] as uPlot.AlignedData, false);
    }

    const { from_ms, to_ms } = scene.window;
    this.plot.batch(() => {
      this.plot?.setScale('x', { min: from_ms, max: to_ms });
      this.plot?.setScale('y', { min: 0, max: this.yMax(values) });
    });
  }

  private drawOverlay({ ctx }: uPlot): void {
    ctx.save();
    ctx.scale(uPlot.pxRatio, uPlot.pxRatio);
    this.spec.overlay?.(ctx);
    ctx.restore();
  }

  /** Returns the top of the y axis, with a little space above the highest value. */
  private yMax(values: Values[]): number {
    if (this.spec.max !== undefined) return this.spec.max;
    let highest = this.spec.softMax ?? 0;
    for (const series of values) for (const value of series) if (value !== null && value > highest) highest = value;
    return highest > 0 ? highest * 1.12 : 1;
  }

  /**
   * Returns the uPlot options. The built-in legend, cursor and auto-scaling are off, because the panels provide them.
   */
  private options(width: number, height: number): uPlot.Options {
    const { spec } = this;
    const axisStyle = {
      font: font(11),
      stroke: theme().muted,
      grid: { stroke: theme().line, width: 1 },
      ticks: { show: false },
    };
    const timeAxis: uPlot.Axis = {
      ...axisStyle,
      show: true,
      size: AXIS_PX,
      gap: 5,
      splits: timeTicks,
      values: (plot, times) => times.map((t_ms) => this.timeLabel(plot, t_ms)),
    };
    const valueAxis: uPlot.Axis = {
      ...axisStyle,
      size: gutter(width),
      gap: 4,
      space: 26,
      values: (_, values) => values.map((value) => spec.formatTick(value)),
    };

    return {
      width,
      height,
      pxAlign: 1,
      hooks: { draw: [(plot) => this.drawOverlay(plot)] },
      padding: [spec.overlay ? 14 : 6, RIGHT_MARGIN_PX, 0, 0],
      legend: { show: false },
      cursor: { show: false },
      scales: { x: { time: false, auto: false }, y: { auto: false, range: (_, min, max) => [min, max] } },
      // The first series is the x values.
      series: [{}, ...spec.lines.map(seriesOptions)],
      axes: [timeAxis, valueAxis],
    };
  }

  /** Returns the label for a time tick, or an empty string if it would stick out of the chart. */
  private timeLabel(plot: uPlot, t_ms: number): string {
    const left = gutter(plot.width);
    if (!labelFits(plot.valToPos(t_ms, 'x') + left, left, plot.width - RIGHT_MARGIN_PX)) return '';
    return moment(t_ms, this.scene?.simulated ?? false, false);
  }
}

function timeTicks({ scales, width }: uPlot): number[] {
  return ticks(scales['x']?.min ?? 0, scales['x']?.max ?? 1, width - gutter(width) - RIGHT_MARGIN_PX, TICK_PX, 0);
}

function seriesOptions(line: LineSpec): uPlot.Series {
  const stroke = theme().series[line.colour] ?? theme().ink;
  const series: uPlot.Series = { label: line.label, stroke, width: 1.75, spanGaps: false, points: { show: false } };
  if (line.dash) series.dash = line.dash;
  // The area below the line gets the line's colour at 10 % opacity.
  if (line.fill) series.fill = stroke.replace(/rgb\((\d+), (\d+), (\d+)\)/, 'rgb($1 $2 $3 / .1)');
  return series;
}
