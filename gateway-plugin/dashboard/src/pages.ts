// The five pages and their tabs. Only the panels of the present page are drawn, and only near the window.
import type { Connection } from './connection';
import { attr, el, setText } from './dom';
import { CHARTS, Chart } from './overview/chart';
import { Incidents } from './overview/incidents';
import { Models } from './overview/models';
import { Verdicts, failed } from './overview/verdicts';
import type { Panel, Scene } from './panel';
import { Clocks } from './panels/clocks';
import { Cuts } from './panels/cuts';
import { Effect } from './panels/effect';
import { Events } from './panels/events';
import { Keys } from './panels/keys';
import { Matrix } from './panels/matrix';
import { Propagation } from './panels/propagation';
import { Requests } from './panels/requests';
import { Ribbon } from './panels/ribbon';
import { Traffic } from './panels/traffic';
import { Workers } from './panels/workers';
import { PAGES, type PageName } from './route';
import type { Seek } from './timepanel';

export class Pages {
  private readonly verdicts = new Verdicts();
  private readonly incidents = new Incidents();
  private readonly panels: Panel[] = [];
  private readonly content: Record<PageName, HTMLElement[]>;
  private readonly count = el('span', { class: 'count', title: 'Incidents', hidden: true });
  private readonly tabs = PAGES.map((name) => el('a', { href: `#/${name}` }, name, name === 'overview' ? this.count : null));
  private readonly page = el('div', { class: 'page' });
  readonly nav = el('nav', { class: 'tabs', 'aria-label': 'Pages' }, ...this.tabs);
  readonly root = el('main', { tabindex: -1 }, this.verdicts.root, this.page);
  /** Panels were just revealed, and their visibility is not known yet. */
  private isRevealed = false;

  /** `request` schedules a call of `draw`. */
  constructor(seek: Seek, private readonly request: () => void) {
    const events = this.add(new Events(seek));
    const charts = el('div', { class: 'charts' }, ...CHARTS.map((spec) => this.add(new Chart(spec, seek))));
    this.content = {
      overview: [this.incidents.root, charts, this.add(new Models()), events],
      convergence: [...this.convergence(seek), events],
      workers: [this.add(new Workers())],
      keys: [this.add(new Keys())],
      requests: [this.add(new Requests())],
    };
  }

  show(name: PageName): void {
    if (this.root.dataset['page'] === name) return;
    this.root.dataset['page'] = name;
    this.page.replaceChildren(...this.content[name]);
    this.tabs.forEach((tab, at) => attr(tab, 'aria-current', PAGES[at] === name ? 'page' : null));
    this.reveal();
  }

  waiting(why: string): void {
    this.verdicts.waiting(why);
    for (const panel of this.panels) panel.waiting(why);
  }

  /** The page has failed. */
  failed(why: string, connection: Connection): void {
    this.verdicts.waiting(failed(why));
    this.incidents.root.hidden = this.count.hidden = true;
    for (const panel of this.panels) panel.mark(connection, 0);
  }

  /** `isNew`: more has changed than the position of the cursor between two snapshots. */
  draw(scene: Scene, isNew: boolean): void {
    const { incidents } = scene.snapshot;
    this.verdicts.draw(scene);
    attr(this.count, 'hidden', incidents.length === 0 ? '' : null);
    attr(this.count, 'data-word', incidents.some(({ severity }) => severity === 'critical') ? 'critical' : 'warning');
    setText(this.count, String(incidents.length));
    if (this.incidents.root.isConnected) this.incidents.draw(scene);
    for (const panel of this.panels) {
      if (!panel.root.isConnected || panel.root.closest('details:not([open])')) continue;
      if (isNew) panel.due = true;
      // A hidden panel never becomes visible by scrolling, so it must look for new data.
      if (this.isRevealed || (panel.due && (panel.visible || panel.root.hidden))) panel.draw(scene);
      else if (panel.visible) panel.move(scene);
      panel.mark(scene.connection, scene.quiet_ms);
    }
    this.isRevealed = false;
  }

  private reveal(): void {
    this.isRevealed = true;
    this.request();
  }

  private add(panel: Panel): HTMLElement {
    this.panels.push(panel);
    const sight = new IntersectionObserver((changes) => {
      panel.visible = changes.at(-1)?.isIntersecting ?? true;
      if (panel.visible && panel.due) this.request();
    }, { rootMargin: '500px' });
    sight.observe(panel.root);
    return panel.root;
  }

  /** Returns the panels about convergence, and the details, which are closed at first. */
  private convergence(seek: Seek): HTMLElement[] {
    const column = (...panels: Panel[]): HTMLElement => el('div', { class: 'column' }, ...panels.map((panel) => this.add(panel)));
    const main = el('div', { class: 'panels' }, column(new Matrix()), column(new Ribbon(seek), new Propagation(seek)));
    const details = el('details', { id: 'details' },
      el('summary', {}, 'Protocol details', el('span', {}, 'predictions, clocks, evictions, repair and traffic')),
      el('div', { class: 'panels' }, column(new Effect(seek), new Clocks()), column(new Cuts(seek), new Traffic(seek))));
    details.addEventListener('toggle', () => this.reveal());
    return [main, details];
  }
}
