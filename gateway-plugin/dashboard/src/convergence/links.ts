// The links panel: the mesh as a matrix, and a table of the worst links if the matrix is too dense for numbers.
import { attr, el, identifier, setText } from '../dom';
import { percent } from '../format';
import { TERMS } from '../glossary';
import { Panel, type Scene } from '../panel';
import { TOO_OLD, withTables } from '../tables';
import { MatrixLayout } from './layout';
import { drawMatrix, drawSwatch } from './matrix';
import {
  GRADES,
  LOSSY_RATIO,
  SLOW_RTT_BETWEEN_ZONES_MS,
  SLOW_RTT_MS,
  WORST_FIRST,
  describeLink,
  describeLinks,
  isLossy,
  isSlow,
  roundTrip,
  topology,
  works,
  worstLinks,
  type Grade,
  type Link,
  type Topology,
} from './topology';

const ROWS_MAX = 5;
const LIMITS: Partial<Record<Grade, string>> = {
  lossy: `At least ${LOSSY_RATIO * 100} % of the packets are lost`,
  slow: `The round trip is at least ${SLOW_RTT_MS} ms, or ${SLOW_RTT_BETWEEN_ZONES_MS} ms between zones`,
};

export class Links extends Panel {
  private readonly drawing = el('div', { class: 'drawing', role: 'img' });
  private readonly filter = el('select', { 'aria-label': 'Links to list' });
  private readonly rows = el('tbody');
  private readonly list = el('div', { class: 'link-list' });
  private readonly note = el('p', { class: 'quiet' });
  private mesh: Topology = { members: [], links: [] };

  constructor() {
    super('links', 'Links between gateways', TERMS.links);
    this.showsWhenEmpty = true;

    const header = el('tr', {}, ...['Link', 'Round trip', 'Loss'].map((label) => el('th', { scope: 'col' }, label)));
    this.list.append(this.filter, el('table', {}, el('thead', {}, header), this.rows));
    this.body.append(this.drawing, this.list, this.note);

    this.drawing.addEventListener('pointerleave', () => attr(this.drawing, 'title', null));
    this.filter.addEventListener('change', () => this.drawRows());
  }

  protected paint(current: Scene): string | null {
    const scene = withTables(current);
    if (!scene) return TOO_OLD;

    this.mesh = topology(scene.snapshot.gateways);
    const { members, links } = this.mesh;
    this.legend.replaceChildren(...WORST_FIRST.flatMap((grade) => countGrade(links, grade)));
    if (links.length === 0)
      return 'A single gateway has no links. If you expected more gateways, check `--mesh-seeds`.';

    const layout = new MatrixLayout(members, this.drawing.clientWidth);
    const showTooltip = (link: Link | null): void => attr(this.drawing, 'title', link && describeLink(link));
    this.drawing.replaceChildren(drawMatrix(this.mesh, layout, showTooltip));
    attr(this.drawing, 'aria-label', describeLinks(links));

    // If the cells show the numbers, only screen readers need the table.
    this.list.classList.toggle('sr', layout.hasNumbers);
    this.filter.hidden = layout.hasNumbers;
    this.drawFilter();
    this.drawRows();
    setText(
      this.note,
      scene.note + (layout.hasNumbers ? 'Each cell has the round-trip time, and any packet loss.' : ''),
    );
    return null;
  }

  /** Replaces the options only when the gateways change, because that closes an open menu. */
  private drawFilter(): void {
    const names = ['', ...this.mesh.members.map(({ gateway }) => gateway.name)];
    if (names.join() === [...this.filter.options].map(({ value }) => value).join()) return;

    const selected = this.filter.value;
    const label = (name: string): string => (name === '' ? 'The worst links' : `All links of ${name}`);
    this.filter.replaceChildren(
      ...names.map((value) => el('option', { value, selected: value === selected }, label(value))),
    );
  }

  private drawRows(): void {
    this.rows.replaceChildren(...this.listedLinks().map(drawRow));
  }

  private listedLinks(): Link[] {
    const { links } = this.mesh;
    if (this.filter.hidden) return links;

    const name = this.filter.value;
    if (name === '') return worstLinks(links).slice(0, ROWS_MAX);
    return links.filter(({ one, other }) => one.gateway.name === name || other.gateway.name === name);
  }
}

/** Returns the legend entry for a grade, as in "2 lossy", unless no link has that grade. */
function countGrade(links: Link[], grade: Grade): HTMLElement[] {
  const { length } = links.filter((link) => link.grade === grade);
  if (length === 0) return [];
  return [
    el('span', { class: 'key', title: LIMITS[grade] }, drawSwatch(grade), `${length} ${GRADES[grade].toLowerCase()}`),
  ];
}

function drawRow(link: Link): HTMLElement {
  const name = el('th', { scope: 'row' }, identifier(link.one.label), ' ↔ ', identifier(link.other.label));
  const row = el('tr', { title: describeLink(link) }, name);

  if (works(link)) {
    row.append(
      el('td', { 'data-mark': isSlow(link) && 'slow' }, roundTrip(link.rtt_ms)),
      el('td', { 'data-mark': isLossy(link) && 'lossy' }, percent(link.loss)),
    );
  } else {
    row.append(el('td', { colspan: 2, 'data-mark': link.grade }, GRADES[link.grade]));
  }
  return row;
}
