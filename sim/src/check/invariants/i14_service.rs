//! I14 for service: backlogged tenants are served according to their priorities and weights, and none is stalled.
//!
//! No twin run can judge this, because the twin would make the same mistake. As in
//! [Virtual Token Counter](https://arxiv.org/abs/2401.00588), two tenants are compared by the tokens that they were
//! served since both became backlogged. Keys are compared with keys, and named tenants with those of the same key.

use std::collections::BTreeMap;
use std::fmt;

use super::Violation;

/// How long two tenants must both be backlogged before they are compared, so that earlier service no longer matters.
const BACKLOG_US_MIN: u64 = 30_000_000;
/// How many requests the rival must complete in that time, so that the sizes of single requests average out.
const REQUESTS_MIN: u32 = 10;
/// The fraction of a rival's service per unit of weight that a tenant must get.
const SHARE_MIN: f64 = 0.5;
/// How many times the service of a less urgent rival a tenant must get.
const URGENT_FACTOR_MIN: f64 = 4.0;

/// How long a newcomer may go first. The router allows it 2 s, and the rest is for the requests that are then running.
const CREDIT_US: u64 = 4_000_000;

/// An API key, or one of its named tenants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Party {
    pub(crate) key: u64,
    pub(crate) name: Option<usize>,
}

impl Party {
    /// Returns the parties whose shares a request uses.
    pub(crate) fn all_of(key: u64, name: Option<usize>) -> impl Iterator<Item = Self> {
        let named = name.is_some().then_some(Self { key, name });
        std::iter::once(Self { key, name: None }).chain(named)
    }

    fn competes_with(self, other: Self) -> bool {
        match (self.name, other.name) {
            (None, None) => self.key != other.key,
            (Some(name), Some(other_name)) => self.key == other.key && name != other_name,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name {
            Some(name) => write!(f, "tenant {name} of key {}", self.key),
            None => write!(f, "tenant {}", self.key),
        }
    }
}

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
    /// The tokens that one turn can put the tenant ahead of its rivals: one request at each gateway.
    pub(crate) turn_tokens: u64,
}

/// The service of each tenant and each of its rivals while both are backlogged.
#[derive(Debug, Default)]
pub(crate) struct Contests(BTreeMap<(Party, Party), Contest>);

#[derive(Debug, Default)]
struct Contest {
    since_us: u64,
    /// The lowest permitted ratio between `tokens` and `rival_tokens`.
    ratio_min: f64,
    /// The tokens of all requests that the tenant has had running.
    tokens: u64,
    /// The computed tokens of the new conversations that the rival has started and completed. Follow-ups do not count,
    /// because a cache hit may overtake a request that waits for room in the cache.
    rival_tokens: u64,
    /// How many of those conversations started after a newcomer's credit, which only later service can balance.
    rival_requests: u32,
    /// When the tenant last started a request, or else when the contest began.
    started_us: u64,
    /// How many of the rival's conversations started more than [`CREDIT_US`] after that.
    overtaking_requests: u32,
    /// The tokens that can explain a stall: those that the tenant has started in this contest, and one earlier turn.
    owed_tokens: u64,
    /// See [`Backlog::turn_tokens`].
    turn_tokens: u64,
}

impl Contest {
    fn is_unequal(&self, now_us: u64) -> bool {
        self.since_us + BACKLOG_US_MIN <= now_us
            && self.rival_requests >= REQUESTS_MIN
            && self.is_below_share(self.tokens)
    }

    fn is_stalled(&self) -> bool {
        self.overtaking_requests >= REQUESTS_MIN && self.is_below_share(self.owed_tokens)
    }

    fn is_below_share(&self, tokens: u64) -> bool {
        (tokens as f64) < self.ratio_min * self.rival_tokens as f64
    }
}

impl Contests {
    /// Records which tenants are backlogged.
    pub(crate) fn set_backlogs(&mut self, backlogs: &BTreeMap<Party, Backlog<'_>>, now_us: u64) {
        self.0.retain(|(tenant, rival), _| {
            backlogs.contains_key(tenant) && backlogs.contains_key(rival)
        });

        for (&tenant, own) in backlogs {
            for (&rival, other) in backlogs {
                if !tenant.competes_with(rival)
                    || own.model != other.model
                    || own.priority > other.priority
                {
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
                    started_us: now_us,
                    owed_tokens: own.turn_tokens,
                    turn_tokens: own.turn_tokens,
                    ..Contest::default()
                });
            }
        }
    }

    /// Records that a tenant has started a request with this many prompt and output tokens.
    pub(crate) fn record_start(&mut self, tenant: Party, tokens: u64, now_us: u64) {
        for (&(own, _), contest) in &mut self.0 {
            if own == tenant {
                contest.tokens += tokens;
                contest.owed_tokens += tokens;
                contest.started_us = now_us;
                contest.overtaking_requests = 0;
            }
        }
    }

    /// Records that a tenant has completed the first turn of a conversation, for which an engine computed `tokens`.
    pub(crate) fn record_completion(&mut self, tenant: Party, tokens: u64, started_us: u64) {
        for (&(_, rival), contest) in &mut self.0 {
            if rival == tenant && started_us >= contest.since_us {
                // A newcomer's credit is a time, so its large requests cost the tenant no more than small ones would.
                let is_credit = started_us < contest.since_us + CREDIT_US;
                contest.rival_tokens += if is_credit {
                    tokens.min(contest.turn_tokens)
                } else {
                    tokens
                };
                contest.rival_requests += u32::from(!is_credit);
                contest.overtaking_requests +=
                    u32::from(started_us > contest.started_us + CREDIT_US);
            }
        }
    }

    /// Checks the tenants that have competed for long enough.
    pub(crate) fn check(&self, now_us: u64) -> Option<Violation> {
        let mut contests = self.0.iter();
        let ((tenant, rival), contest) =
            contests.find(|(_, contest)| contest.is_unequal(now_us) || contest.is_stalled())?;

        let message = format!(
            "while both were backlogged for {} s, {tenant} got {} tokens and {rival} got {}, but the ratio must be at least {:.2}; the first has started nothing for {} s",
            (now_us - contest.since_us) / 1_000_000,
            contest.tokens,
            contest.rival_tokens,
            contest.ratio_min,
            (now_us - contest.started_us) / 1_000_000,
        );
        Some(Violation::new("I14", message))
    }
}
