// The list of incidents in the order of the snapshot, the worst first: what, where, since when, the effect, and what to do.
import { attr, el, setRich, setText } from '../dom';
import { duration, moment } from '../format';
import type { Scene } from '../panel';
import type { Incident } from '../snapshot';
import { icon } from './card';

export class Incidents {
  private readonly title = el('h2', { id: 'incidents-title', 'aria-live': 'polite' });
  private readonly list = el('ol');
  readonly root = el('section', { id: 'incidents', 'aria-labelledby': 'incidents-title', hidden: true }, this.title, this.list);
  private rows = new Map<string, Row>();

  draw({ snapshot, simulated, connection, cursor }: Scene): void {
    const { incidents } = snapshot;
    // After the stream has ended, an empty list proves nothing.
    this.root.hidden = connection.kind === 'broken' && cursor.live && incidents.length === 0;
    attr(this.root, 'data-count', String(incidents.length));
    setText(this.title, incidents.length === 0 ? 'No incidents' : incidents.length === 1 ? '1 incident' : `${incidents.length} incidents, the worst first`);
    // Rows are kept, so that their text can be selected while snapshots arrive.
    const before = this.rows;
    this.rows = new Map(incidents.map((incident, at) => {
      const key = `${at} ${incident.kind} ${incident.severity}`;
      const row = before.get(key) ?? new Row(incident);
      row.draw(incident, snapshot.t_ms, simulated);
      return [key, row];
    }));
    if ([...before.keys()].join() !== [...this.rows.keys()].join()) this.list.replaceChildren(...[...this.rows.values()].map(({ root }) => root));
  }
}

class Row {
  readonly root: HTMLElement;
  private readonly what = el('h3', { class: 'what' });
  private readonly where = el('dd', { class: 'where' });
  private readonly since = el('span', { class: 'since' });
  private readonly effect = el('dd', { class: 'effect' });
  private readonly action = el('dd', { class: 'action' });

  constructor({ kind, severity }: Incident) {
    const word = severity === 'critical' ? 'critical' : 'warning';
    const named = (name: string, value: HTMLElement): HTMLElement => el('div', {}, el('dt', {}, name), value);
    this.root = el('li', { class: 'incident', 'data-kind': kind, 'data-word': word },
      el('header', {}, icon(word), this.what, el('p', {}, el('span', { class: 'severity' }, severity), ' since ', this.since)),
      el('dl', {}, named('Where', this.where), named('Effect', this.effect), named('What to do', this.action)));
  }

  draw(incident: Incident, t_ms: number, simulated: boolean): void {
    setRich(this.what, incident.what);
    setRich(this.where, incident.where);
    setText(this.since, `${moment(incident.since_ms, simulated, false)} (${duration(Math.max(0, t_ms - incident.since_ms))})`);
    setRich(this.effect, incident.effect);
    setRich(this.action, incident.action);
  }
}
