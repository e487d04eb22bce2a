//! [`Liveness`] decides when to give up on a request whose worker has gone silent.
//!
//! A plain read timeout would not work, because a healthy worker can leave a request silent for minutes during a long
//! prefill. Health checks are not enough either: a worker that shuts down gracefully fails them, or is no longer
//! checked, while it finishes its requests. So the gateway *pings* a worker from which nothing at all has arrived for a
//! while, and gives up only if the pings fail too. All requests on a worker share the same pings.

use std::time::Duration;

use crate::clock::Instant;

/// The path of a ping. Any status will do. Unlike `/health`, this endpoint does not wait for a busy engine's scheduler.
pub const PING_PATH: &str = "/v1/models";
/// The timeout of one ping, and also how long pings must keep failing before any request is abandoned.
pub const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest silence that causes a ping. Younger requests do not need to be checked.
pub const SILENCE_CHECK_DELAY: Duration = Duration::from_secs(2);

/// Each gateway in the mesh adds this much to the silence before a ping, so that a worker with long non-streaming
/// requests from all gateways gets about two pings per second.
const QUIET_PER_GATEWAY: Duration = Duration::from_millis(500);
/// The longest silence before a ping.
const QUIET_MAX: Duration = Duration::from_secs(20);
/// The silence after which a worker is considered dead.
const DEAD_AFTER: Duration = Duration::from_secs(30);
/// How often requests look for the result of a ping. This is also the shortest interval between pings.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a request should wait for a silent worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Another worker can take the request, so give up as soon as pings go unanswered.
    UntilUnreachable,
    /// Giving up would fail the request, so allow the worker or the network 30 seconds to recover.
    UntilDead,
}

/// What to do about a request that is waiting for its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Silence {
    /// Keep waiting.
    Wait {
        /// When to check again.
        until: Instant,
    },
    /// Request [`PING_PATH`] in the background, pass the result to [`Probes::record_ping`](crate::Probes::record_ping),
    /// and meanwhile check again.
    Ping,
    /// Cancel the attempt, and treat it as broken.
    GiveUp,
}

/// The result of a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ping {
    /// A response arrived, with any status.
    Answered,
    /// The connection was refused. This is a sign of life, because a server closes its port first when it shuts down.
    /// Had the server crashed, its host would have reset the request's connection.
    Refused,
    /// The connection was closed without a response. A draining worker behind a TCP proxy looks like this.
    Reset,
    /// The ping timed out, or there is no route to the host.
    Unanswered,
    /// The gateway ran out of resources, such as file descriptors.
    NotSent,
}

/// The circumstances of one waiting request.
#[derive(Clone, Copy)]
pub(crate) struct SilentRequest {
    /// When the request was sent or the worker was last seen, whichever is later.
    pub(crate) since: Instant,
    pub(crate) patience: Patience,
    /// How many gateways may be pinging the worker routinely.
    pub(crate) gateways: u64,
}

/// The state of the pings to one worker.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The last sign of life, including error responses and refused connections.
    alive_at: Instant,
    /// When the ping in flight was started.
    ping_started_at: Option<Instant>,
    next_ping_at: Instant,
    failures: Option<FailedPings>,
}

/// An unbroken series of failed pings.
#[derive(Clone, Copy, Debug)]
struct FailedPings {
    started_at: Instant,
    ended_at: Instant,
    /// The start of the part of the series in which not even a reset came back.
    unanswered_since: Instant,
}

impl Liveness {
    pub(crate) const fn record_alive(&mut self, now: Instant) {
        self.alive_at = now;
        self.failures = None;
    }

    pub(crate) fn record_ping(&mut self, ping: Ping, now: Instant) {
        let started_at = self.ping_started_at.take().unwrap_or(now);
        self.next_ping_at = started_at + RECHECK_INTERVAL;

        match ping {
            Ping::Answered | Ping::Refused => self.record_alive(now),
            Ping::NotSent => {}
            Ping::Reset | Ping::Unanswered => {
                // The worker may have recovered while nobody was pinging it.
                self.failures
                    .take_if(|series| series.ended_at + SILENCE_CHECK_DELAY < started_at);

                let series = self.failures.get_or_insert(FailedPings {
                    started_at,
                    ended_at: now,
                    unanswered_since: started_at,
                });
                series.ended_at = now;
                if ping == Ping::Reset {
                    series.unanswered_since = now;
                }
            }
        }
    }

    /// Returns whether the ping in flight is taking longer than a responsive worker would need.
    pub(crate) fn is_ping_overdue(&self, now: Instant) -> bool {
        self.ping_started_at
            .is_some_and(|started_at| now >= started_at + RECHECK_INTERVAL)
    }

    pub(crate) fn check(&mut self, request: SilentRequest, now: Instant) -> Silence {
        let since = request.since.max(self.alive_at);
        if self.should_give_up(request.patience, since, now) {
            return Silence::GiveUp;
        }

        let quiet = match request.patience {
            Patience::UntilUnreachable => {
                let gateways = u32::try_from(request.gateways).unwrap_or(u32::MAX);
                (QUIET_PER_GATEWAY * gateways).clamp(SILENCE_CHECK_DELAY, QUIET_MAX)
            }
            Patience::UntilDead => QUIET_MAX,
        };
        if now < since + quiet {
            // The request's circumstances can change, so do not sleep through a long quiet period.
            return Silence::Wait {
                until: (since + quiet).min(now + SILENCE_CHECK_DELAY),
            };
        }

        if now < self.next_ping_at {
            return Silence::Wait {
                until: now + RECHECK_INTERVAL,
            };
        }

        self.ping_started_at = Some(now);
        // This deadline applies only if the driver loses the ping.
        self.next_ping_at = now + 2 * PING_TIMEOUT;
        Silence::Ping
    }

    /// Elapsed time alone never suffices, because the gateway itself may have been paused.
    fn should_give_up(&self, patience: Patience, since: Instant, now: Instant) -> bool {
        let Some(series) = self.failures else {
            return false;
        };

        let is_unreachable = series.ended_at >= series.unanswered_since.max(since) + PING_TIMEOUT;
        let is_dead = series.ended_at >= series.started_at.max(since) + PING_TIMEOUT
            && now >= since + DEAD_AFTER;
        is_dead || (is_unreachable && patience == Patience::UntilUnreachable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    /// Runs 50 silent requests for five minutes. Every ping ends with `result` after `ping_s` seconds. Returns the
    /// second in which the requests were abandoned, and the number of pings.
    fn run(patience: Patience, gateways: u64, result: Ping, ping_s: u64) -> (Option<u64>, u64) {
        let request = SilentRequest {
            since: Instant::ZERO,
            patience,
            gateways,
        };
        let mut liveness = Liveness::default();
        let mut ping_ends_at = None;
        let mut pings = 0;

        for step in 0..3_000 {
            let elapsed = Duration::from_millis(100 * step);
            let now = Instant::ZERO + elapsed;
            if ping_ends_at.take_if(|ends_at| *ends_at <= now).is_some() {
                liveness.record_ping(result, now);
            }
            for _ in 0..50 {
                match liveness.check(request, now) {
                    Silence::Wait { until } => assert!(until > now),
                    Silence::Ping => {
                        pings += 1;
                        ping_ends_at = Some(now + Duration::from_secs(ping_s));
                    }
                    Silence::GiveUp => return (Some(elapsed.as_secs()), pings),
                }
            }
        }
        (None, pings)
    }

    #[test]
    fn only_requests_that_can_fail_over_leave_an_unreachable_worker_early() {
        // A missing route fails at once, and a frozen host only at the timeout.
        for ping_s in [0, 5] {
            assert_eq!(
                run(Patience::UntilUnreachable, 1, Ping::Unanswered, ping_s).0,
                Some(7)
            );
            assert_eq!(
                run(Patience::UntilDead, 1, Ping::Unanswered, ping_s).0,
                Some(30)
            );
        }
        assert_eq!(
            run(Patience::UntilUnreachable, 1, Ping::Reset, 0).0,
            Some(30)
        );
    }

    #[test]
    fn a_slow_worker_a_draining_worker_and_local_errors_end_no_request() {
        for (result, ping_s) in [(Ping::Answered, 4), (Ping::Refused, 0), (Ping::NotSent, 0)] {
            assert_eq!(
                run(Patience::UntilUnreachable, 1, result, ping_s).0,
                None,
                "{result:?}"
            );
        }
    }

    #[test]
    fn pings_grow_with_neither_requests_nor_gateways() {
        for gateways in [1, 4, 32] {
            let (_, pings) = run(Patience::UntilUnreachable, gateways, Ping::Answered, 0);
            assert!(
                pings * gateways <= 2 * 300,
                "{gateways} gateways: {pings} each"
            );
        }
    }

    #[test]
    fn neither_old_failures_nor_a_paused_gateway_end_a_request() {
        let mut liveness = Liveness::default();
        let mut request = SilentRequest {
            since: Instant::ZERO,
            patience: Patience::UntilUnreachable,
            gateways: 1,
        };
        assert_eq!(liveness.check(request, at(2)), Silence::Ping);
        liveness.record_ping(Ping::Unanswered, at(7));

        request.since = at(8);
        assert_eq!(liveness.check(request, at(100)), Silence::Ping);
        liveness.record_ping(Ping::Unanswered, at(100));
        assert_ne!(liveness.check(request, at(100)), Silence::GiveUp);
    }
}
