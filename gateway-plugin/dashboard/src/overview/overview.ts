// The first screen: three answers, the incidents, and the models. Answers are unknown, and grey, without a current snapshot.
import { attr, el, fact, setFact } from '../dom';
import { moment } from '../format';
import { explain } from '../glossary';
import type { Scene } from '../panel';
import { Card, unknown } from './card';
import { Incidents } from './incidents';
import { Models } from './models';
import { Results } from './results';
import { connected, convergedTime, failed, gain, lag, standing } from './verdicts';

export class Overview {
  private readonly results = new Results();
  private readonly facts = { connected: fact(explain('connected', 'Connected')), lag: fact(explain('lag', 'Largest lag')), converged: fact('Converged') };
  private readonly serving = new Card('serving', explain('serving', 'Are requests served?'), [this.results.requests, this.results.errors, this.results.firstToken], true);
  private readonly mesh = new Card('verdict', explain('mesh', 'Has the mesh converged?'), Object.values(this.facts), true);
  private readonly gain = new Card('gain', explain('gain', 'What does it gain?'), [this.results.cached, this.results.through], false);
  private readonly incidents = new Incidents();
  private readonly models = new Models();
  readonly root = el('div', { id: 'overview' }, el('div', { class: 'cards' }, this.serving.root, this.mesh.root, this.gain.root), this.incidents.root, this.models.root);

  waiting(why: string): void {
    for (const card of [this.serving, this.mesh, this.gain]) card.show(unknown(why));
    this.incidents.root.hidden = true;
  }

  /** The page has failed. */
  failed(why: string): void {
    this.waiting(failed(why));
  }

  draw(scene: Scene): void {
    const { snapshot, cursor, connection, simulated, quiet_ms } = scene;
    const { verdict } = snapshot;
    const isPast = !cursor.live && connection.kind !== 'playback';
    const isOutdated = connection.kind === 'broken' && !isPast;
    const past = isPast ? moment(snapshot.t_ms, simulated) : null;
    this.serving.show(standing(snapshot.serving, connection, isPast, quiet_ms), past);
    this.mesh.show(standing(verdict, connection, isPast, quiet_ms), past);
    this.gain.show(isOutdated ? unknown('Disconnected.') : gain(snapshot), past);
    this.results.draw(snapshot.results);
    setFact(this.facts.connected, connected(verdict));
    attr(this.facts.connected.root, 'data-alarm', verdict.missing > 0 ? 'true' : null);
    setFact(this.facts.lag, ...lag(verdict));
    setFact(this.facts.converged, convergedTime(verdict, snapshot.t_ms));
    this.incidents.draw(scene, isOutdated);
    this.models.draw(snapshot.models);
  }
}
