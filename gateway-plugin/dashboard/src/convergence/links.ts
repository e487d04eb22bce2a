// The links panel: a one-line summary, the mesh as a graph or a matrix, and a table of the worst links.
import { attr, el, fact, factList, setFact, setText } from '../dom';
import { percent } from '../format';
import { TERMS } from '../glossary';
import { icon } from '../overview/card';
import { Panel, type Scene } from '../panel';
import { TOO_OLD, withTables } from '../tables';
import { drawGraph, fitsGraph } from './graph';
import { drawMatrix, drawSwatch } from './matrix';
import {
  GRADES,
  SLOW_RTT_BETWEEN_ZONES_MS,
  WORST_FIRST,
  describeLink,
  describeLinks,
  highest,
  isLossy,
  isSlow,
  membersByZone,
  roundTrip,
  topology,
  works,
  type Link,
  type Topology,
} from './topology';

/** At this height, the drawing fits on a laptop screen below the verdicts and one incident. */
const HEIGHT_PX = 496;
const ROWS_MAX = 10;
const CAPTION = 'Links carry cache updates, not requests. Lost packets are sent again.';
const MATRIX_CAPTION = 'Each gateway has a row and a column, so each link appears twice.';

export class Links extends Panel {
  private readonly headline = el('p', { class: 'headline' });
  private readonly drawing = el('div', { class: 'drawing', role: 'img' });
  private readonly medianRtt = fact('Median round trip');
  private readonly highestLoss = fact('Highest packet loss');
  private readonly downLinks = fact('Links down');
  private readonly filter = el('select', { 'aria-label': 'Links to list' });
  private readonly rows = el('tbody');
  private readonly note = el('p', { class: 'quiet' });
  private readonly zoneLimit = el('span', { hidden: true }, `(${SLOW_RTT_BETWEEN_ZONES_MS} ms between zones)`);
  private mesh: Topology = { members: [], links: [] };

  constructor() {
    super('links', 'Links between gateways', TERMS.links);
    this.showsWhenEmpty = true;
    for (const grade of WORST_FIRST.toReversed()) {
      const exception = grade === 'slow' ? this.zoneLimit : null;
      this.legend.append(el('span', { class: 'key' }, drawSwatch(grade), GRADES[grade].label, exception));
    }

    const header = el('tr', {}, ...['Link', 'Round trip', 'Loss'].map((label) => el('th', { scope: 'col' }, label)));
    const table = el('table', {}, el('thead', {}, header), this.rows);
    const sidebar = el(
      'div',
      { class: 'sidebar' },
      factList({ class: 'facts' }, [this.medianRtt, this.highestLoss, this.downLinks]),
      this.filter,
      el('div', { class: 'scroll', role: 'region', 'aria-label': 'Links, worst first', tabindex: 0 }, table),
      this.note,
    );
    this.body.append(this.headline, this.drawing, sidebar);
    this.drawing.addEventListener('pointerleave', () => attr(this.drawing, 'title', null));
    this.filter.addEventListener('change', () => this.drawRows());
  }

  protected paint(current: Scene): string | null {
    const scene = withTables(current);
    if (!scene) return TOO_OLD;

    this.mesh = topology(scene.snapshot.gateways);
    this.zoneLimit.hidden = membersByZone(this.mesh.members).size < 2;
    const [worst] = this.mesh.links;
    if (!worst) return 'A single gateway has no links. If you expected more gateways, check `--mesh-seeds`.';

    const width = this.drawing.clientWidth;
    const isGraph = fitsGraph(this.mesh, width);
    const summary = describeLinks(this.mesh.links);
    const showTooltip = (link: Link | null): void => attr(this.drawing, 'title', link && describeLink(link));
    this.drawing.replaceChildren(
      isGraph ? drawGraph(this.mesh, width, HEIGHT_PX) : drawMatrix(this.mesh, width, HEIGHT_PX, showTooltip),
    );
    attr(this.drawing, 'aria-label', summary);

    const { word } = GRADES[worst.grade];
    attr(this.headline, 'data-word', word);
    if (this.headline.textContent !== summary) this.headline.replaceChildren(icon(word), summary);

    this.drawFacts();
    this.drawFilter();
    this.drawRows();
    setText(this.note, scene.note + (isGraph ? CAPTION : `${MATRIX_CAPTION} ${CAPTION}`));
    return null;
  }

  private drawFacts(): void {
    const { links } = this.mesh;
    const measured = links.filter(({ rtt_ms }) => rtt_ms !== null);
    measured.sort((one, other) => (one.rtt_ms ?? 0) - (other.rtt_ms ?? 0));
    const median = measured[measured.length >> 1];
    setFact(this.medianRtt, roundTrip(median?.rtt_ms ?? null));
    attr(this.medianRtt.value, 'data-mark', median && isSlow(median) ? 'slow' : null);

    setFact(this.highestLoss, percent(highest(links.map(({ loss }) => loss))));
    attr(this.highestLoss.value, 'data-mark', links.some(isLossy) ? 'lossy' : null);

    // Loss is measured only on working links, so it would look reassuring during a partition.
    const down = links.filter(({ grade }) => grade === 'down').length;
    this.highestLoss.root.hidden = down > 0;
    this.downLinks.root.hidden = down === 0;
    setFact(this.downLinks, `${down} of ${links.length}`);
    attr(this.downLinks.value, 'data-mark', 'down');
  }

  /** Replaces the options only when the gateways change, because that closes an open menu. */
  private drawFilter(): void {
    const names = ['', ...this.mesh.members.map(({ gateway }) => gateway.name)];
    this.filter.hidden = this.mesh.links.length <= ROWS_MAX;
    if (names.join() === [...this.filter.options].map(({ value }) => value).join()) return;

    const selected = this.filter.hidden ? '' : this.filter.value;
    const label = (name: string): string => (name === '' ? `The ${ROWS_MAX} worst links` : `All links of ${name}`);
    this.filter.replaceChildren(
      ...names.map((value) => el('option', { value, selected: value === selected }, label(value))),
    );
  }

  private drawRows(): void {
    const { links } = this.mesh;
    const name = this.filter.value;
    const isSelected = ({ one, other }: Link): boolean => one.gateway.name === name || other.gateway.name === name;
    const listed = name === '' ? links.slice(0, ROWS_MAX) : links.filter(isSelected);
    this.rows.replaceChildren(...listed.map(drawRow));
  }
}

function drawRow(link: Link): HTMLElement {
  const name = el('span', { class: 'key' }, drawSwatch(link.grade), `${link.one.label} – ${link.other.label}`);
  const row = el('tr', { title: describeLink(link) }, el('th', { scope: 'row' }, name));

  if (works(link)) {
    row.append(
      el('td', { 'data-mark': isSlow(link) && 'slow' }, roundTrip(link.rtt_ms)),
      el('td', { 'data-mark': isLossy(link) && 'lossy' }, percent(link.loss)),
    );
  } else {
    row.append(el('td', { colspan: 2, 'data-mark': link.grade }, GRADES[link.grade].label));
  }
  return row;
}
