// The five pages and their tabs. To save CPU, only the current page's panels are drawn, and only near the viewport.
import type { Connection } from './connection';
import { Gateways } from './convergence/gateways';
import { Links } from './convergence/links';
import { MESH_CHARTS } from './convergence/measurements';
import { attr, el, setText } from './dom';
import { CHARTS, Chart, ChartLegend, type ChartSpec } from './overview/chart';
import { Incidents, colourOf } from './overview/incidents';
import { Models } from './overview/models';
import { Verdicts, crashMessage } from './overview/verdicts';
import type { Panel, Scene } from './panel';
import { Events } from './panels/events';
import { Requests } from './panels/requests';
import { Tenants } from './panels/tenants';
import { Workers } from './panels/workers';
import { Zones } from './panels/zones';
import { PAGES, type PageName, type Route } from './route';
import type { Seek } from './timepanel';

export class Pages {
  private readonly verdicts = new Verdicts();
  private readonly incidents = new Incidents();
  private readonly chartLegend = new ChartLegend();
  private readonly requests = new Requests();
  private readonly events: Events;
  private readonly panels: Panel[] = [];
  private readonly content: Record<PageName, HTMLElement[]>;
  private readonly incidentBadge = el('span', { class: 'count', title: 'Incidents', hidden: true });
  private readonly tabs = PAGES.map((name) =>
    el('a', { href: `#/${name}` }, name, name === 'overview' ? this.incidentBadge : null),
  );
  private readonly page = el('div', { class: 'page' });
  readonly nav = el('nav', { class: 'tabs', 'aria-label': 'Pages' }, ...this.tabs);
  readonly root = el('main', { tabindex: -1 });
  /** Set when panels have just been revealed, before the browser reports which of them are in view. */
  private isRevealed = false;

  /** Creates all panels. `seek` moves the time cursor, and `scheduleDraw` requests a call to `draw`. */
  constructor(
    timeBar: HTMLElement,
    seek: Seek,
    private readonly scheduleDraw: () => void,
  ) {
    this.root.append(this.verdicts.root, timeBar, this.page);

    this.events = new Events(seek);
    const events = this.register(this.events);
    const legend = this.chartLegend.root;
    const mesh = el('div', { class: 'mesh' }, this.register(new Links()), this.register(new Gateways(seek)));

    this.content = {
      overview: [
        this.incidents.root,
        this.createCharts(CHARTS, seek),
        legend,
        this.register(new Zones()),
        this.register(new Models()),
        events,
      ],
      convergence: [this.incidents.root, this.createCharts(MESH_CHARTS, seek), legend, mesh, events],
      workers: [this.register(new Workers())],
      tenants: [this.register(new Tenants())],
      requests: [this.register(this.requests)],
    };
  }

  show({ page, request }: Route): void {
    if (this.root.dataset['page'] !== page) this.switchTo(page);
    if (page === 'requests') this.requests.showLinked(request ?? null);
  }

  private switchTo(name: PageName): void {
    this.root.dataset['page'] = name;
    this.page.replaceChildren(...this.content[name]);
    this.tabs.forEach((tab, index) => attr(tab, 'aria-current', PAGES[index] === name ? 'page' : null));
    this.isRevealed = true;
    this.scheduleDraw();
  }

  waiting(why: string): void {
    this.verdicts.waiting(why);
    for (const panel of this.panels) panel.waiting(why);
  }

  /** Marks everything as unreliable after the page has crashed. */
  showCrash(why: string, connection: Connection): void {
    this.verdicts.waiting(crashMessage(why));
    this.incidents.root.hidden = this.incidentBadge.hidden = true;
    for (const panel of this.panels) panel.showState(connection, 0);
  }

  /** Draws the current page. If `isNew` is false, up-to-date panels only move their cursor line. */
  draw(scene: Scene, isNew: boolean): void {
    const { incidents } = scene.snapshot;
    const listed =
      this.root.dataset['page'] === 'convergence' ? incidents.filter(({ is_about_mesh }) => is_about_mesh) : incidents;
    this.verdicts.draw(scene, this.incidents.root.isConnected ? listed : []);
    this.events.described = listed;
    attr(this.root, 'data-verdict', scene.snapshot.verdict.word);

    attr(this.incidentBadge, 'hidden', incidents.length === 0 ? '' : null);
    attr(this.incidentBadge, 'data-word', colourOf(incidents));
    setText(this.incidentBadge, String(incidents.length));
    if (this.incidents.root.isConnected) this.incidents.draw(scene, listed, this.root.dataset['page'] === 'overview');
    if (this.chartLegend.root.isConnected && (isNew || this.isRevealed)) this.chartLegend.draw(scene);

    for (const panel of this.panels) {
      if (!panel.root.isConnected) continue;
      if (isNew) panel.needsRedraw = true;

      // A panel that hid itself for lack of data never scrolls into view, so it must keep checking for data.
      if (this.isRevealed || (panel.needsRedraw && (panel.visible || panel.root.hidden))) panel.draw(scene);
      else if (panel.visible) panel.moveCursor(scene);
      panel.showState(scene.connection, scene.quiet_ms);
    }
    this.isRevealed = false;
  }

  /** Starts tracking whether a panel is near the viewport, and returns its element. */
  private register(panel: Panel): HTMLElement {
    this.panels.push(panel);
    const observer = new IntersectionObserver(
      (changes) => {
        panel.visible = changes.at(-1)?.isIntersecting ?? true;
        if (panel.visible && panel.needsRedraw) this.scheduleDraw();
      },
      { rootMargin: '500px' },
    );
    observer.observe(panel.root);
    return panel.root;
  }

  private createCharts(specs: ChartSpec[], seek: Seek): HTMLElement {
    return el('div', { class: 'charts' }, ...specs.map((spec) => this.register(new Chart(spec, seek))));
  }
}
