//! [`Permit`]: a request within the [`KeyLimits`] of its API key. The use is counted in [`crate::accounts`].

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use covey_prompt::{Client, Request, Work};
use parking_lot::Mutex;

use super::Router;
use crate::accounts::{Account, Use};
use crate::clock::Now;

/// A key can use the amount of this many seconds at once.
const WINDOW_S: f64 = 60.0;
/// Sums of equal parts of the window can exceed it by this much.
const ROUNDING_S: f64 = 1e-9;

/// The limits of an API key, for all connected gateways together. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLimits {
    /// Requests in flight, including those that wait.
    pub requests_max: Option<NonZeroU64>,
    /// Requests in a minute.
    pub requests_per_minute: Option<NonZeroU64>,
    /// Prompt and output tokens in a minute. Cached tokens count, too.
    pub tokens_per_minute: Option<NonZeroU64>,
}

/// A limit that a request would exceed. Fault: the client. The request has not been counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The API key has reached its limit of {limit} {unit}. Retry in {} s.", self.retry_after_s())]
pub struct LimitReached {
    limit: NonZeroU64,
    unit: &'static str,
    wait: Duration,
}

impl LimitReached {
    /// Returns the seconds after which the request can fit, at least 1.
    #[must_use]
    pub fn retry_after_s(&self) -> u64 {
        self.wait.as_secs().saturating_add(1)
    }
}

/// The state of a limit per minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// The amount for a minute.
    pub limit: NonZeroU64,
    /// The amount that the key can use at once now.
    pub remaining: u64,
    /// Time until that is the whole limit again.
    pub reset: Duration,
}

impl KeyLimits {
    /// Returns the states of the limits of requests and of tokens.
    #[must_use]
    pub fn allowances(&self, router: &Router, client: Client) -> [Option<Allowance>; 2] {
        let level = || router.accounts.level(client.id, router.clock.now_us());
        let allowance = |limit: NonZeroU64, level_s: f64| Allowance {
            limit,
            remaining: ((WINDOW_S + ROUNDING_S - level_s) / cost_s(Some(limit), 1)) as u64,
            reset: duration(level_s),
        };
        [
            self.requests_per_minute
                .map(|it| allowance(it, level().requests_s)),
            self.tokens_per_minute
                .map(|it| allowance(it, level().tokens_s)),
        ]
    }
}

/// Counts a request against the limits of its key until it is dropped.
pub struct Permit {
    router: Arc<Router>,
    client: u64,
    limits: KeyLimits,
    tokens: Mutex<Tokens>,
}

#[derive(Default)]
struct Tokens {
    /// What the account has been charged with.
    charged: u64,
    /// What the workers have computed for the request.
    used: u64,
}

impl Permit {
    /// Counts a request whose body has not been read yet.
    ///
    /// # Errors
    /// [`LimitReached`] for the first limit that is used up.
    pub fn new(
        router: &Arc<Router>,
        client: Client,
        limits: KeyLimits,
    ) -> Result<Self, LimitReached> {
        let (link, requests_s) = (&router.link, cost_s(limits.requests_per_minute, 1));
        let refusal = |account: &Account| {
            // Requests that may have ended long ago must not cause a rejection (I11).
            let in_flight =
                || account.in_flight(|peer| !link.is_stalled() && link.registers.is_current(peer));
            let full = limits.requests_max.filter(|max| in_flight() >= max.get());
            let full = full.map(|limit| LimitReached {
                limit,
                unit: "requests in flight",
                wait: Duration::ZERO,
            });
            reached(
                limits.requests_per_minute,
                "requests per minute",
                account.level().requests_s + requests_s,
            )
            .or(full)
        };
        let used = Use {
            requests_s,
            ..Use::default()
        };
        router.accounts.try_add(
            client.id,
            used,
            limits.requests_max.is_some().into(),
            Now::of(&router.clock),
            refusal,
        )?;
        link.load_changed();
        Ok(Self {
            router: Arc::clone(router),
            client: client.id,
            limits,
            tokens: Mutex::default(),
        })
    }

    /// Charges the estimated tokens of the request. [`Dispatch::with_permit`](super::Dispatch::with_permit) corrects them.
    ///
    /// # Errors
    /// [`LimitReached`] if they do not fit. More than the whole limit fits if the key has used nothing.
    pub fn reserve(&self, request: &Request) -> Result<(), LimitReached> {
        let (limit, accounts) = (self.limits.tokens_per_minute, &self.router.accounts);
        if limit.is_none() || !matches!(request.work, Work::Generation | Work::Computation) {
            return Ok(());
        }
        let estimate = request.expected_prompt_tokens() + request.expected_output_tokens();
        let tokens = limit.map_or(0, |limit| estimate.min(limit.get()));
        let (tokens_s, now) = (cost_s(limit, tokens), Now::of(&self.router.clock));
        let refusal =
            |it: &Account| reached(limit, "tokens per minute", it.level().tokens_s + tokens_s);
        let result = accounts.try_add(
            self.client,
            Use {
                tokens_s,
                ..Use::default()
            },
            0,
            now,
            refusal,
        );
        match result {
            Ok(()) => self.tokens.lock().charged += tokens,
            Err(_) => accounts.add(
                self.client,
                Use {
                    requests_s: -cost_s(self.limits.requests_per_minute, 1),
                    ..Use::default()
                },
                0,
                now,
            ),
        }
        self.router.link.load_changed();
        result
    }

    /// Records the tokens of an attempt that has ended. A request pays for one attempt, however many it has needed.
    pub(super) fn record_used(&self, tokens: u64) {
        let used = &mut self.tokens.lock().used;
        *used = tokens.max(*used);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (Tokens { charged, used }, limit) =
            (self.tokens.get_mut(), self.limits.tokens_per_minute);
        let correction = Use {
            tokens_s: cost_s(limit, *used) - cost_s(limit, *charged),
            ..Use::default()
        };
        self.router.accounts.add(
            self.client,
            correction,
            -i32::from(self.limits.requests_max.is_some()),
            Now::of(&self.router.clock),
        );
        self.router.link.load_changed();
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Permit").field(&self.limits).finish()
    }
}

/// Returns the seconds in which a limit per minute restores an amount.
fn cost_s(limit: Option<NonZeroU64>, amount: u64) -> f64 {
    /// A worker that reports an absurd usage must not block a key for good.
    const WINDOWS_MAX: f64 = 60.0;
    limit.map_or(0.0, |limit| {
        WINDOW_S * (amount as f64 / limit.get() as f64).min(WINDOWS_MAX)
    })
}

fn reached(limit: Option<NonZeroU64>, unit: &'static str, level_s: f64) -> Option<LimitReached> {
    let limit = limit.filter(|_| level_s > WINDOW_S + ROUNDING_S)?;
    Some(LimitReached {
        limit,
        unit,
        wait: duration(level_s - WINDOW_S),
    })
}

fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}
