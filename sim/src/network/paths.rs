//! [`Paths`]: the delay, jitter, packet loss and bandwidth from each gateway to each other one.
//!
//! A lost packet delays its frame until QUIC would have retransmitted it (RFC 9002, section 6). The stream then holds back
//! the frames behind it, which is head-of-line blocking.
//!
//! Bulk data has the lowest stream priority, so it only gets the bandwidth that the other frames leave.
//!
//! There is deliberately no congestion control. Real QUIC also slows down after losses, so the model is optimistic about
//! bulk transfers over lossy paths.

use std::collections::BTreeMap;

use covey_mesh::class::Class;

use super::Route;
use crate::kernel::Random;
use crate::scenario::{MILLION, NetworkPlan, PathOverride};

/// The jitter that every path has, in addition to the configured jitter.
const BASE_JITTER_US: u64 = 100;
/// The size of a full packet, with all headers.
const PACKET_BYTES: u64 = 1_480;
/// QUIC's default `max_ack_delay`, which is part of the probe timeout.
const ACK_DELAY_US: u64 = 25_000;

/// A bottleneck is saturated while a new update would wait this long for it. Ordinary bursts drain sooner.
const SATURATED_BACKLOG_US: u64 = 250_000;

/// How busy the busiest bottleneck in the network is, from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Congestion {
    /// There is spare bandwidth.
    #[default]
    None,
    /// Bulk data takes all the bandwidth that new updates leave.
    CatchingUp,
    /// Even new updates queue up.
    Saturated,
}

/// The current properties of one direction between two gateways.
#[derive(Clone, Copy, Debug, Default)]
struct Path {
    delay_us: u64,
    jitter_us: u64,
    loss_ppm: u64,
    bandwidth: Option<Bandwidth>,
    /// A second bottleneck, which a fault has added.
    fault_bandwidth: Option<Bandwidth>,
}

impl Path {
    fn replace(&mut self, change: &PathOverride, bandwidth: Option<Bandwidth>) {
        self.delay_us = change.delay_us.unwrap_or(self.delay_us);
        self.jitter_us = change.jitter_us.unwrap_or(self.jitter_us);
        self.loss_ppm = change.loss_ppm.unwrap_or(self.loss_ppm);
        self.bandwidth = bandwidth.or(self.bandwidth);
    }

    /// Applies a fault, which never makes a path better.
    fn degrade(&mut self, change: &PathOverride, bandwidth: Option<Bandwidth>) {
        self.delay_us = self.delay_us.max(change.delay_us.unwrap_or(0));
        self.jitter_us = self.jitter_us.max(change.jitter_us.unwrap_or(0));
        self.loss_ppm = self.loss_ppm.max(change.loss_ppm.unwrap_or(0));

        let limits = self.fault_bandwidth.into_iter().chain(bandwidth);
        self.fault_bandwidth = limits.min_by_key(|limit| limit.bytes_per_s);
    }

    fn bottlenecks(&self) -> impl Iterator<Item = Bandwidth> {
        self.bandwidth.into_iter().chain(self.fault_bandwidth)
    }
}

#[derive(Clone, Copy, Debug)]
struct Bandwidth {
    bytes_per_s: u64,
    /// Identifies the setting that imposes this limit. All of a sender's paths under one setting share the bandwidth.
    setting: usize,
}

impl Bandwidth {
    const fn duration_us(self, bytes: u64) -> u64 {
        (bytes * 1_000_000).div_ceil(self.bytes_per_s)
    }
}

/// When a bottleneck will have sent the frames that are waiting for it, in virtual microseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Backlog {
    urgent_until_us: u64,
    bulk_until_us: u64,
}

/// When a frame is sent for the last time, and when it arrives, in virtual microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transit {
    pub(super) departure_us: u64,
    pub(super) arrival_us: u64,
}

/// All paths, and the state that determines how long the next frame takes on each.
#[derive(Clone, Debug)]
pub(super) struct Paths {
    nodes: usize,
    /// Indexed by sender and receiver.
    paths: Vec<Path>,
    /// When each path last carried a frame.
    last_sent_us: Vec<u64>,
    /// The backlog for each sender and bandwidth setting.
    backlogs: BTreeMap<(usize, usize), Backlog>,
    /// A connection breaks if a packet needs this long.
    idle_timeout_us: u64,
    delays: Random,
    losses: Random,
}

impl Paths {
    pub(super) fn new(seed: u64, nodes: usize, idle_timeout_ms: u64) -> Self {
        Self {
            nodes,
            paths: vec![Path::default(); nodes * nodes],
            last_sent_us: vec![0; nodes * nodes],
            backlogs: BTreeMap::new(),
            idle_timeout_us: idle_timeout_ms * 1_000,
            delays: Random::new(seed, "delays"),
            losses: Random::new(seed, "losses"),
        }
    }

    /// Recomputes all paths from the plan and the active `faults`, and forgets the backlogs.
    pub(super) fn configure<'a>(
        &mut self,
        plan: &'a NetworkPlan,
        faults: impl Iterator<Item = &'a PathOverride>,
    ) {
        self.backlogs.clear();
        self.paths.fill(Path {
            delay_us: plan.delay_us(),
            jitter_us: plan.jitter_ms * 1_000,
            loss_ppm: plan.loss_ppm,
            bandwidth: plan.bytes_per_s.map(|bytes_per_s| Bandwidth {
                bytes_per_s,
                setting: 0,
            }),
            fault_bandwidth: None,
        });

        for (setting, change) in (1..).zip(plan.overrides.iter().chain(faults)) {
            let bandwidth = change.bytes_per_s.map(|bytes_per_s| Bandwidth {
                bytes_per_s,
                setting,
            });
            for (index, path) in self.paths.iter_mut().enumerate() {
                if !change.links.stops(index / self.nodes, index % self.nodes) {
                    continue;
                }
                if setting <= plan.overrides.len() {
                    path.replace(change, bandwidth);
                } else {
                    path.degrade(change, bandwidth);
                }
            }
        }
    }

    fn path(&self, from: usize, to: usize) -> &Path {
        &self.paths[from * self.nodes + to]
    }

    /// Returns the probability that a packet is lost.
    pub(super) fn loss(&self, from: usize, to: usize) -> f64 {
        self.path(from, to).loss_ppm as f64 / MILLION as f64
    }

    /// Returns whether a path loses or delays packets so much that QUIC cannot tell it from a partition.
    pub(super) fn is_dead(&self, from: usize, to: usize) -> bool {
        let path = self.path(from, to);
        path.loss_ppm >= MILLION || path.delay_us >= self.idle_timeout_us
    }

    pub(super) fn is_too_slow_to_connect(&self, one: usize, other: usize) -> bool {
        self.mean_round_trip_us(one, other) >= self.idle_timeout_us
    }

    pub(super) fn mean_round_trip_us(&self, one: usize, other: usize) -> u64 {
        let mean_delay_us = |path: &Path| path.delay_us + path.jitter_us / 2;
        mean_delay_us(self.path(one, other)) + mean_delay_us(self.path(other, one))
    }

    /// Returns the longest round trip on any path. On a lossy path, this includes one retransmission.
    pub(super) fn longest_round_trip_us(&self) -> u64 {
        let round_trips = self.paths.iter().map(|path| {
            let round_trip_us = 2 * (path.delay_us + path.jitter_us + BASE_JITTER_US);
            if path.loss_ppm == 0 {
                round_trip_us
            } else {
                2 * round_trip_us + ACK_DELAY_US
            }
        });
        round_trips.max().unwrap_or(0)
    }

    /// Returns the lowest bandwidth on any path, in bytes per second.
    pub(super) fn lowest_bandwidth(&self) -> Option<u64> {
        self.paths
            .iter()
            .flat_map(Path::bottlenecks)
            .map(|bandwidth| bandwidth.bytes_per_s)
            .min()
    }

    pub(super) fn congestion(&self, now_us: u64) -> Congestion {
        let levels = self.backlogs.values().map(|backlog| {
            if backlog.urgent_until_us >= now_us + SATURATED_BACKLOG_US {
                Congestion::Saturated
            } else if backlog.bulk_until_us > now_us {
                Congestion::CatchingUp
            } else {
                Congestion::None
            }
        });
        levels.max().unwrap_or_default()
    }

    /// Draws the duration of a handshake in which the gateways take turns to send `flights` times. Returns `None` if the
    /// dialler gives up first.
    pub(super) fn handshake_us(
        &mut self,
        mut from: usize,
        mut to: usize,
        flights: u64,
    ) -> Option<u64> {
        if self.is_too_slow_to_connect(from, to) {
            return None;
        }

        let mut duration_us = 0;
        for _ in 0..flights {
            duration_us += self.path(from, to).delay_us
                + self.retransmission_us(from, to, PACKET_BYTES, u64::MAX)?;
            std::mem::swap(&mut from, &mut to);
        }
        Some(duration_us)
    }

    /// Sends `bytes` bytes at `now_us`. Returns `None` if so many packets are lost that the connection times out.
    pub(super) fn transmit(&mut self, route: Route, now_us: u64, bytes: u64) -> Option<Transit> {
        let Route { from, to, .. } = route;
        let path = *self.path(from, to);

        // As in a partition, the frame waits until the path recovers or the connection times out.
        if self.is_dead(from, to) {
            let later_us = now_us + 2 * self.idle_timeout_us;
            return Some(Transit {
                departure_us: later_us,
                arrival_us: later_us,
            });
        }

        let mut departure_us = now_us;
        for bandwidth in path.bottlenecks() {
            departure_us = departure_us.max(self.enqueue(route, bandwidth, now_us, bytes));
        }

        if path.loss_ppm > 0 {
            let last_sent_us =
                std::mem::replace(&mut self.last_sent_us[from * self.nodes + to], now_us);
            departure_us +=
                self.retransmission_us(from, to, bytes, now_us.saturating_sub(last_sent_us))?;
        }

        let delay_us = path.delay_us + self.delays.below(path.jitter_us + BASE_JITTER_US);
        Some(Transit {
            departure_us,
            arrival_us: departure_us + delay_us,
        })
    }

    /// Queues bytes at a bottleneck, and returns when they will have been sent. Bulk data waits for everything else, and
    /// may be postponed further by later frames.
    fn enqueue(&mut self, route: Route, bandwidth: Bandwidth, now_us: u64, bytes: u64) -> u64 {
        let duration_us = bandwidth.duration_us(bytes);
        let backlog = self
            .backlogs
            .entry((route.from, bandwidth.setting))
            .or_default();
        let start_us = now_us.max(backlog.urgent_until_us);

        if route.class == Class::Repair {
            backlog.bulk_until_us = start_us.max(backlog.bulk_until_us) + duration_us;
            return backlog.bulk_until_us;
        }

        if backlog.bulk_until_us > now_us {
            backlog.bulk_until_us += duration_us;
        }
        backlog.urgent_until_us = start_us + duration_us;
        backlog.urgent_until_us
    }

    /// Returns the receivers whose queued bulk data is overtaken if `bytes` bytes are sent on `route`, each with the
    /// resulting delay in microseconds.
    pub(super) fn overtaken(&self, route: Route, now_us: u64, bytes: u64) -> BTreeMap<usize, u64> {
        let mut delays_us = BTreeMap::new();
        if route.class == Class::Repair || self.is_dead(route.from, route.to) {
            return delays_us;
        }

        for bandwidth in self.path(route.from, route.to).bottlenecks() {
            let backlog = self.backlogs.get(&(route.from, bandwidth.setting));
            if backlog.is_none_or(|backlog| backlog.bulk_until_us <= now_us) {
                continue;
            }

            for receiver in 0..self.nodes {
                let mut bottlenecks = self.path(route.from, receiver).bottlenecks();
                if bottlenecks.any(|other| other.setting == bandwidth.setting) {
                    let delay_us: &mut u64 = delays_us.entry(receiver).or_default();
                    *delay_us = bandwidth.duration_us(bytes).max(*delay_us);
                }
            }
        }
        delays_us
    }

    /// Draws the time that a frame loses to retransmissions, or `None` if that exceeds the idle timeout.
    ///
    /// The sender notices a loss when a later packet is acknowledged, or else at the probe timeout. `gap_us` estimates
    /// the time until that later packet.
    fn retransmission_us(
        &mut self,
        from: usize,
        to: usize,
        bytes: u64,
        gap_us: u64,
    ) -> Option<u64> {
        let round_trip_us = self.mean_round_trip_us(from, to);
        let probe_timeout_us = round_trip_us + self.path(from, to).jitter_us + ACK_DELAY_US;
        let detection_us = if gap_us < probe_timeout_us {
            round_trip_us + gap_us.max(round_trip_us / 8)
        } else {
            probe_timeout_us
        };

        let loss = self.loss(from, to);
        let mut missing_packets = bytes.div_ceil(PACKET_BYTES) as usize;
        let mut delay_us = 0;
        while delay_us < self.idle_timeout_us {
            let sent_packets = missing_packets;
            for _ in 0..sent_packets {
                if !self.losses.chance(loss) {
                    missing_packets -= 1;
                }
            }
            if missing_packets == 0 {
                return Some(delay_us);
            }

            // QUIC's timers have a granularity of one millisecond.
            delay_us += detection_us.max(1_000);
        }
        None
    }
}
