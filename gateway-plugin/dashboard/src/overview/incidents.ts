// The incident list, worst first. Each row says what is wrong, where, since when, what the effect is, and what to do.
import runbookUrl from 'virtual:runbook';
import { attr, el, setRich, setText } from '../dom';
import { duration, moment } from '../format';
import type { Scene } from '../panel';
import type { Change, Incident } from '../snapshot';
import { icon } from './card';

export class Incidents {
  private readonly title = el('h2', { id: 'incidents-title', 'aria-live': 'polite' });
  private readonly list = el('ol');
  readonly root = el(
    'section',
    { id: 'incidents', 'aria-labelledby': 'incidents-title', hidden: true },
    this.title,
    this.list,
  );
  private rows = new Map<string, IncidentRow>();

  /** Updates the list to show the incidents in the snapshot at the cursor. */
  draw({ snapshot, simulated, connection, cursor }: Scene): void {
    const { incidents } = snapshot;
    // While disconnected, "No incidents" would be false reassurance.
    this.root.hidden = connection.kind === 'broken' && cursor.live && incidents.length === 0;
    attr(this.root, 'data-count', String(incidents.length));
    setText(this.title, heading(incidents.length));

    // Reuse the existing rows, so that a text selection survives new snapshots.
    const previous = this.rows;
    this.rows = new Map();
    for (const [index, incident] of incidents.entries()) {
      const key = `${index} ${incident.kind} ${incident.severity}`;
      const row = previous.get(key) ?? new IncidentRow(incident);
      row.draw(incident, snapshot.t_ms, simulated);
      this.rows.set(key, row);
    }

    const haveRowsChanged = [...previous.keys()].join() !== [...this.rows.keys()].join();
    if (haveRowsChanged) this.list.replaceChildren(...[...this.rows.values()].map(({ root }) => root));
  }
}

function heading(count: number): string {
  if (count === 0) return 'No incidents';
  return count === 1 ? '1 incident' : `${count} incidents, worst first`;
}

export function runbookLink(): HTMLElement {
  return el('a', { class: 'runbook', target: '_blank', rel: 'noreferrer', hidden: true }, 'Runbook');
}

/** Points a link at the runbook entry for a kind of incident, or hides the link if there is no incident. */
export function setRunbook(link: HTMLElement, kind: string | undefined): void {
  link.hidden = kind === undefined;
  attr(link, 'href', kind === undefined ? null : `${runbookUrl}#${kind}`);
}

/** Lists the restarts and reloads that preceded an incident. Returns an empty string if there were none. */
export function describeChanges(changes: Change[] | undefined, simulated: boolean): string {
  if (!changes?.length) return '';
  const texts = changes.map(({ t_ms, text }) => `${text} (${moment(t_ms, simulated, false)})`);
  return `Preceded by: ${texts.join('; ')}`;
}

class IncidentRow {
  readonly root: HTMLElement;
  private readonly what = el('h3', { class: 'what' });
  private readonly where = el('dd', { class: 'where' });
  private readonly since = el('span', { class: 'since' });
  private readonly effect = el('dd', { class: 'effect' });
  private readonly action = el('dd', { class: 'action' });
  private readonly changes = el('p', { class: 'changes' });
  private readonly runbook = runbookLink();

  constructor({ kind, severity }: Incident) {
    const word = severity === 'critical' ? 'critical' : 'warning';
    const labelled = (name: string, value: HTMLElement): HTMLElement => el('div', {}, el('dt', {}, name), value);

    this.root = el(
      'li',
      { class: 'incident', 'data-kind': kind, 'data-word': word },
      el(
        'header',
        {},
        icon(word),
        this.what,
        el('p', {}, el('span', { class: 'severity' }, severity), ' since ', this.since, this.runbook),
      ),
      el('dl', {}, labelled('Where', this.where), labelled('Effect', this.effect), labelled('What to do', this.action)),
      this.changes,
    );
  }

  draw(incident: Incident, t_ms: number, simulated: boolean): void {
    setRich(this.what, incident.what);
    setRich(this.where, incident.where);
    setText(
      this.since,
      `${moment(incident.since_ms, simulated, false)} (${duration(Math.max(0, t_ms - incident.since_ms))})`,
    );
    setRich(this.effect, incident.effect);
    setRich(this.action, incident.action);
    setText(this.changes, describeChanges(incident.changes, simulated));
    setRunbook(this.runbook, incident.kind);
  }
}
