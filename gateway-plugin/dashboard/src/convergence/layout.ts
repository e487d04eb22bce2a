// Decides where the link matrix has its rows, columns and labels. All lengths are in CSS pixels.
import type { Member } from './topology';

/** An upper estimate of a label's width per character. */
const CHAR_PX = 7;
const LABEL_GAP_PX = 8;
/** The height of a line of labels. */
export const LINE_PX = 14;
const CELL_MAX = { width: 132, height: 46 };
/** The smallest cell that fits a round-trip time above a loss. */
const NUMBERS_MIN = { width: 46, height: 32 };
const ROWS_HEIGHT_MAX_PX = 400;
/** The space above each zone's rows, which holds the zone's name. */
const ZONE_ROW_GAP_PX = 24;
const ZONE_COLUMN_GAP_PX = 6;

export class MatrixLayout {
  readonly cellWidth: number;
  readonly cellHeight: number;
  /** The part of a cell's width and height that stays empty. */
  readonly gap: number;
  /** The right edge of the row labels. */
  readonly labelsRight: number;
  /** The lower edge of the column labels. */
  readonly labelsBottom: number;
  /** Whether the cells show their measurements instead of a symbol. */
  readonly hasNumbers: boolean;
  /** Whether the column labels are turned upright, because they are wider than a cell. */
  readonly hasUprightLabels: boolean;
  readonly width: number;
  readonly height: number;
  /** For each member, the number of zones that come before its own. */
  private readonly zoneIndices: number[];
  private readonly hasZones: boolean;

  /** `members` must be sorted by zone. */
  constructor(members: Member[], widthMax: number) {
    const zones = [...new Set(members.map(({ gateway }) => gateway.zone))];
    this.zoneIndices = members.map(({ gateway }) => zones.indexOf(gateway.zone));
    this.hasZones = zones.some((zone) => zone !== undefined);

    // An ellipsis is as wide as two characters.
    const labelWidth = CHAR_PX * (1 + Math.max(...members.map(({ label }) => label.replaceAll('…', '..').length)));
    const columnsWidth = widthMax - labelWidth - LABEL_GAP_PX - ZONE_COLUMN_GAP_PX * (zones.length - 1);
    this.cellWidth = Math.max(1, Math.min(CELL_MAX.width, Math.floor(columnsWidth / members.length)));
    this.cellHeight = Math.min(CELL_MAX.height, this.cellWidth, Math.floor(ROWS_HEIGHT_MAX_PX / members.length));
    this.gap = Math.min(2, Math.round(this.cellHeight / 10));
    this.hasNumbers = this.cellWidth >= NUMBERS_MIN.width && this.cellHeight >= NUMBERS_MIN.height;
    this.hasUprightLabels = labelWidth > this.cellWidth;

    this.labelsRight = labelWidth;
    this.labelsBottom = this.hasUprightLabels ? labelWidth : LINE_PX;
    this.width = this.left(members.length - 1) + this.cellWidth;
    this.height = this.top(members.length - 1) + this.cellHeight;
  }

  /** Returns the left edge of the column of the member at `position`. */
  left(position: number): number {
    const gaps = ZONE_COLUMN_GAP_PX * (this.zoneIndices[position] ?? 0);
    return this.labelsRight + LABEL_GAP_PX + gaps + position * this.cellWidth;
  }

  /** Returns the upper edge of the row of the member at `position`. */
  top(position: number): number {
    const gaps = this.hasZones ? ZONE_ROW_GAP_PX * (1 + (this.zoneIndices[position] ?? 0)) : LABEL_GAP_PX;
    return this.labelsBottom + gaps + position * this.cellHeight;
  }
}
