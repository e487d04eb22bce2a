//! I14 for service: a lone gateway serves backlogged tenants according to their priorities and weights.
//!
//! No twin run can judge this, because the twin would make the same mistake. As in
//! [Virtual Token Counter](https://arxiv.org/abs/2401.00588), two tenants are compared by the tokens that they were
//! served since both became backlogged.

use std::collections::BTreeMap;

use super::Violation;

/// How long two tenants must both be backlogged before they are compared, so that earlier service no longer matters.
const BACKLOG_US_MIN: u64 = 30_000_000;
/// How many requests the rival must complete in that time, so that the sizes of single requests average out.
const REQUESTS_MIN: u32 = 10;
/// The fraction of a rival's service per unit of weight that a tenant must get.
const SHARE_MIN: f64 = 0.5;
/// How many times the service of a less urgent rival a tenant must get.
const URGENT_FACTOR_MIN: f64 = 4.0;

/// A tenant that has new conversations waiting.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Backlog<'a> {
    /// The model or adapter that the requests name. Only tenants that can use the same workers are compared.
    pub(crate) model: &'a str,
    /// Lower numbers are more urgent.
    pub(crate) priority: Option<i32>,
    pub(crate) weight: f64,
    /// The prompt and output tokens of the tenant's requests that already have a worker.
    pub(crate) running_tokens: u64,
}

/// The service of each tenant and each of its rivals, by their IDs, while both are backlogged.
#[derive(Debug, Default)]
pub(crate) struct Contests(BTreeMap<(u64, u64), Contest>);

#[derive(Debug)]
struct Contest {
    since_us: u64,
    /// The lowest permitted ratio between `tokens` and `rival_tokens`.
    ratio_min: f64,
    /// The tokens of all requests that the tenant has had running.
    tokens: u64,
    /// The computed tokens of the new conversations that the rival has started and completed. Follow-ups do not count,
    /// because a cache hit may overtake a request that waits for room in the cache.
    rival_tokens: u64,
    /// The number of those conversations.
    rival_requests: u32,
}

impl Contests {
    /// Records which tenants are backlogged, by ID.
    pub(crate) fn set_backlogs(&mut self, backlogs: &BTreeMap<u64, Backlog<'_>>, now_us: u64) {
        self.0.retain(|(tenant, rival), _| {
            backlogs.contains_key(tenant) && backlogs.contains_key(rival)
        });

        for (&tenant, own) in backlogs {
            for (&rival, other) in backlogs {
                if tenant == rival || own.model != other.model || own.priority > other.priority {
                    continue;
                }

                let ratio_min = if own.priority < other.priority {
                    URGENT_FACTOR_MIN
                } else {
                    SHARE_MIN * own.weight / other.weight
                };
                self.0.entry((tenant, rival)).or_insert(Contest {
                    since_us: now_us,
                    ratio_min,
                    tokens: own.running_tokens,
                    rival_tokens: 0,
                    rival_requests: 0,
                });
            }
        }
    }

    /// Records that a tenant has started a request with this many prompt and output tokens.
    pub(crate) fn record_start(&mut self, tenant: u64, tokens: u64) {
        for (_, contest) in self.0.range_mut((tenant, 0)..=(tenant, u64::MAX)) {
            contest.tokens += tokens;
        }
    }

    /// Records that a tenant has completed the first turn of a conversation, for which an engine computed `tokens`.
    pub(crate) fn record_completion(&mut self, tenant: u64, tokens: u64, started_us: u64) {
        for (&(_, rival), contest) in &mut self.0 {
            if rival == tenant && started_us >= contest.since_us {
                contest.rival_tokens += tokens;
                contest.rival_requests += 1;
            }
        }
    }

    /// Checks the tenants that have competed for long enough.
    pub(crate) fn check(&self, now_us: u64) -> Option<Violation> {
        let ((tenant, rival), contest) = self.0.iter().find(|(_, contest)| {
            contest.since_us + BACKLOG_US_MIN <= now_us
                && contest.rival_requests >= REQUESTS_MIN
                && (contest.tokens as f64) < contest.ratio_min * contest.rival_tokens as f64
        })?;

        let message = format!(
            "while both were backlogged for {} s, tenant {tenant} got {} tokens and tenant {rival} got {}, but the ratio must be at least {:.2}",
            (now_us - contest.since_us) / 1_000_000,
            contest.tokens,
            contest.rival_tokens,
            contest.ratio_min
        );
        Some(Violation::new("I14", message))
    }
}
