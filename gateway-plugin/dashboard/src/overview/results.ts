// The results of requests as named numbers, for the whole mesh or for one model.
import { attr, fact, setFact } from '../dom';
import { count, duration, percent } from '../format';
import { explain } from '../glossary';
import type { ResultsView } from '../snapshot';

/** Share of failed requests that gateways report as an incident. */
const FAILED_SHARE_MIN = 0.05;

export class Results {
  readonly requests = fact(explain('requests', 'Requests'));
  readonly errors = fact(explain('errors', 'Errors'));
  readonly firstToken = fact(explain('first token', 'First token'));
  readonly cached = fact(explain('cached share', 'Cached share'));
  readonly through = fact(explain('through other gateways', 'Through other gateways'));

  draw(of: ResultsView): void {
    setFact(this.requests, `${count(Math.round(of.requests_per_s * 10) / 10)}/s`);
    setFact(this.errors, percent(of.failed_share));
    attr(this.errors.root, 'data-alarm', (of.failed_share ?? 0) >= FAILED_SHARE_MIN ? 'true' : null);
    setFact(this.firstToken, duration(of.first_token_p50_ms), of.first_token_p99_ms === null ? '' : `p99 ${duration(of.first_token_p99_ms)}`);
    setFact(this.cached, percent(of.cached_share));
    const tokens = of.through_mesh_tokens_per_s;
    setFact(this.through, percent(of.through_mesh_share), tokens ? `${count(Math.round(tokens))} tokens/s` : '');
  }
}
