// The gateway table: one row per gateway, with its condition, the evidence for it, and its history. The rows are grouped
// by zone, and the worst come first within each.
import { attr, el, setIdentifier, setRich, setText } from '../dom';
import { byteRate, duration } from '../format';
import { TERMS } from '../glossary';
import { compareNames, compareZones } from '../order';
import { icon } from '../overview/card';
import { Panel, type Scene } from '../panel';
import type { Condition } from '../snapshot';
import type { Entry } from '../store';
import type { Seek } from '../timepanel';
import { colourOf, conditionStyle, isMember, isSplit, lagOf, CONDITIONS, type GatewayHealth } from './health';
import { describeDelay, unlessSplit } from './measurements';

/** How many rows are shown until the user asks for all. */
const ROWS_MAX = 12;
const OFFSET_SHOWN_MS = 100;
const WORST_FIRST = Object.keys(CONDITIONS);

interface Column {
  label: string;
  text(gateway: GatewayHealth, scene: Scene, peers: number): string;
  /** The conditions that this column is the evidence for. The cell is highlighted while one of them applies. */
  explains: Condition[];
}

const COLUMNS: Column[] = [
  { label: 'Lag', text: describeLag, explains: ['lagging', 'syncing', 'unreachable'] },
  {
    label: 'Peers',
    text: ({ connected_peers }, _, peers) => (connected_peers === null ? '–' : `${connected_peers} of ${peers}`),
    explains: ['isolated', 'link_down'],
  },
  {
    label: 'Delay p99',
    text: (gateway, { entry }) => describeDelay(unlessSplit(gateway.propagation_p99_ms, entry), entry),
    explains: [],
  },
  { label: 'Sends', text: (gateway) => byteRate(gateway.sent_bytes_per_s), explains: [] },
];

export class Gateways extends Panel {
  private readonly tbody = el('tbody');
  private readonly toggle = el('button', { type: 'button', class: 'more' });
  private readonly faults = el('p', { class: 'quiet' });
  private rows = new Map<string, GatewayRow>();
  private headings = new Map<string, HTMLElement>();
  private showsAll = false;
  private scene: Scene | null = null;

  constructor(private readonly seek: Seek) {
    super('gateways', 'Gateways', TERMS.mesh);
    const labels = ['Gateway', 'State', ...COLUMNS.map(({ label }) => label), 'History'];
    const header = el('tr', {}, ...labels.map((label) => el('th', { scope: 'col' }, label)));
    this.body.append(el('table', {}, el('thead', {}, header), this.tbody), this.toggle, this.faults);

    this.toggle.addEventListener('click', () => {
      this.showsAll = !this.showsAll;
      if (this.scene) this.draw(this.scene);
    });
  }

  protected paint(scene: Scene): string | null {
    this.scene = scene;
    const { entry, store, window, snapshot } = scene;
    const gateways = byUrgency([...entry.derived.health.values()]);
    if (gateways.length === 0) return 'No gateway is running.';

    const peers = gateways.filter(({ condition }) => isMember(condition)).length - 1;
    const entries = store.entriesToDraw(window.from_ms, window.to_ms);

    // Reuse the existing rows, so that a text selection survives new snapshots.
    const previous = this.rows;
    this.rows = new Map();
    const shown = (this.showsAll ? gateways : gateways.slice(0, ROWS_MAX)).toSorted(compareZones);
    for (const gateway of shown) {
      const row = previous.get(gateway.name) ?? new GatewayRow((fraction) => this.seekTo(fraction));
      row.draw(gateway, scene, peers);
      row.drawHistory(periods(entries, gateway.name), scene);
      this.rows.set(gateway.name, row);
    }
    const elements = this.withHeadings(shown);
    const { children } = this.tbody;
    const haveRowsChanged =
      elements.length !== children.length || elements.some((row, index) => row !== children[index]);
    if (haveRowsChanged) this.tbody.replaceChildren(...elements);

    this.toggle.hidden = gateways.length <= ROWS_MAX;
    setText(this.toggle, this.showsAll ? 'Show fewer' : `Show the other ${describeCounts(gateways.slice(ROWS_MAX))}`);
    this.faults.hidden = snapshot.faults.length === 0;
    setRich(this.faults, `Simulated faults: ${snapshot.faults.map(({ text }) => text).join('; ')}`);
    return null;
  }

  override moveCursor(scene: Scene): void {
    // While following a live stream, the cursor line is moved out of sight.
    const position = scene.cursor.live ? -10 : windowPercent(scene.cursor.t_ms(), scene);
    this.tbody.style.setProperty('--cursor', `${position}%`);
  }

  /** Returns the rows of the `shown` gateways, with a heading above each zone's. */
  private withHeadings(shown: GatewayHealth[]): HTMLElement[] {
    const hasZones = shown.some(({ zone }) => zone !== undefined);
    const previous = this.headings;
    this.headings = new Map();

    const elements: HTMLElement[] = [];
    for (const { name, zone } of shown) {
      const title = zone === undefined ? 'No zone' : `Zone ${zone}`;
      if (hasZones && !this.headings.has(title)) {
        const heading = previous.get(title) ?? createHeading(title);
        this.headings.set(title, heading);
        elements.push(heading);
      }

      const row = this.rows.get(name);
      if (row) elements.push(row.root);
    }
    return elements;
  }

  private seekTo(fraction: number): void {
    if (!this.scene) return;
    const { from_ms, to_ms } = this.scene.window;
    this.seek(from_ms + fraction * (to_ms - from_ms));
  }
}

function createHeading(title: string): HTMLElement {
  return el('tr', { class: 'zone' }, el('th', { scope: 'rowgroup', colspan: COLUMNS.length + 3 }, title));
}

class GatewayRow {
  private readonly name = el('span');
  private readonly remarks = el('small');
  private readonly state = el('td', { class: 'state' });
  private readonly cells = COLUMNS.map((column) => ({ column, cell: el('td', { 'data-label': column.label }) }));
  private readonly history = el('div', { class: 'history' });
  readonly root = el(
    'tr',
    {},
    el('th', { scope: 'row' }, this.name, ' ', this.remarks),
    this.state,
    ...this.cells.map(({ cell }) => cell),
    el('td', {}, this.history),
  );

  /** `onSeek` receives the position of a click in the history, from 0 to 1. */
  constructor(onSeek: (fraction: number) => void) {
    this.history.addEventListener('click', ({ clientX }) => {
      const { left, width } = this.history.getBoundingClientRect();
      onSeek((clientX - left) / width);
    });
  }

  draw(gateway: GatewayHealth, scene: Scene, peers: number): void {
    const style = conditionStyle(gateway.condition);
    // While some gateways are unreachable, nobody is known to be in sync with the whole mesh.
    const isPartial = gateway.condition === 'in_sync' && isSplit(scene.entry.derived.health);
    const label = isPartial ? 'In sync on this side' : style.label;
    attr(this.root, 'data-word', colourOf(gateway.condition, scene.snapshot.verdict.word));
    setIdentifier(this.name, gateway.name);

    const remarks = [gateway.name === scene.snapshot.source.viewer && 'this gateway', describeClock(gateway)];
    setText(this.remarks, remarks.filter(Boolean).join(', '));
    if (this.state.textContent !== label) this.state.replaceChildren(icon(style.icon), label);

    for (const { column, cell } of this.cells) {
      setText(cell, column.text(gateway, scene, peers));
      cell.classList.toggle('evidence', column.explains.includes(gateway.condition));
    }
  }

  drawHistory(history: Period[], scene: Scene): void {
    const bars = history.map(({ condition, word, from_ms, to_ms }) => {
      const title = `${conditionStyle(condition).label} for ${duration(to_ms - from_ms)}`;
      const bar = el('span', { role: 'img', title, 'data-word': word });
      bar.style.left = `${windowPercent(from_ms, scene)}%`;
      bar.style.right = `${100 - windowPercent(to_ms, scene)}%`;
      return bar;
    });
    this.history.replaceChildren(...bars);
  }
}

interface Period {
  condition: Condition;
  /** The verdict whose colour the period has. */
  word: string;
  from_ms: number;
  to_ms: number;
}

/** Run-length encodes a gateway's conditions. No period covers a time without snapshots. */
export function periods(entries: Entry[], name: string): Period[] {
  const found: Period[] = [];
  let open: Period | undefined;

  for (const { t_ms, gap, derived, snapshot } of entries) {
    if (gap) open = undefined;
    if (open) open.to_ms = t_ms;

    const condition = derived.health.get(name)?.condition;
    const word = condition ? colourOf(condition, snapshot.verdict.word) : '';
    if (open && condition === open.condition && word === open.word) continue;
    open = condition && { condition, word, from_ms: t_ms, to_ms: t_ms };
    if (open) found.push(open);
  }
  return found;
}

function windowPercent(t_ms: number, { window: { from_ms, to_ms } }: Scene): number {
  return 100 * Math.max(0, Math.min(1, (t_ms - from_ms) / Math.max(1, to_ms - from_ms)));
}

/** Sorts gateways worst first. Among equals, the zones take turns, so that a shortened table still shows them all. */
export function byUrgency<Gateway extends Pick<GatewayHealth, 'name' | 'zone' | 'condition'>>(
  gateways: Gateway[],
): Gateway[] {
  const turns = new Map<string, number>();
  const ranked = gateways
    .toSorted((one, other) => compareNames(one.name, other.name))
    .map((gateway) => {
      const group = `${gateway.condition} ${gateway.zone ?? ''}`;
      const turn = turns.get(group) ?? 0;
      turns.set(group, turn + 1);
      return { gateway, severity: WORST_FIRST.indexOf(gateway.condition), turn };
    });

  ranked.sort((one, other) => one.severity - other.severity || one.turn - other.turn);
  return ranked.map(({ gateway }) => gateway);
}

/** Counts gateways by condition, as in "52 (2 lagging, 50 in sync)". */
function describeCounts(gateways: GatewayHealth[]): string {
  const counts = Object.entries(CONDITIONS).flatMap(([name, { label }]) => {
    const { length } = gateways.filter(({ condition }) => condition === name);
    return length === 0 ? [] : [`${length} ${label.toLowerCase()}`];
  });
  return `${gateways.length} (${counts.join(', ')})`;
}

function describeLag(gateway: GatewayHealth): string {
  const { condition } = gateway;
  const lag_ms = lagOf(gateway);
  if (lag_ms === null) return condition === 'in_sync' || !isMember(condition) ? '–' : 'unknown';
  if (lag_ms < 1000) return condition === 'syncing' ? 'unknown' : '< 1 s';
  return duration(lag_ms);
}

/** Returns a remark such as "clock 2.0 s fast", or an empty string if the gateway's clock is right or unknown. */
function describeClock({ condition, clock_ahead_ms }: GatewayHealth): string {
  const isOutdated = condition === 'unreachable' || condition === 'unknown' || !isMember(condition);
  // Small offsets are within the measurement error, and would only distract.
  if (clock_ahead_ms === null || isOutdated || Math.abs(clock_ahead_ms) < OFFSET_SHOWN_MS) return '';
  return `clock ${duration(Math.abs(clock_ahead_ms))} ${clock_ahead_ms > 0 ? 'fast' : 'slow'}`;
}
