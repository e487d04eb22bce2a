//! Estimates the bytes that gateways put on the wire, down to the IP headers.
//!
//! The nodes' frames are real, so their sizes are exact. QUIC and the membership protocol (chitchat) are not simulated.
//! Their traffic is derived from their packet formats and timers, and from the times at which frames are sent.
//! `make check-simulator` compares the result with real gateways.
//!
//! Counting draws no random numbers and schedules no events, so it cannot change a run. There are no QUIC keep-alives to
//! count, because even an idle node sends its heartbeats more often than the keep-alive interval.

use covey_mesh::class::Class;
use serde::Serialize;

use crate::network::{Network, Route};
use crate::world::hosts::{Host, running};

/// The IPv4 and UDP headers, QUIC's short header with an 8-byte connection ID, and the authentication tag.
const PACKET_HEADER_BYTES: usize = 20 + 8 + 10 + 16;
/// The size of an IP packet with the largest UDP payload that quinn's path MTU discovery tries.
const PACKET_BYTES_MAX: usize = 20 + 8 + 1_452;
/// A QUIC STREAM frame's type, stream ID, offset and length.
const STREAM_HEADER_BYTES: usize = 1 + 1 + 4 + 2;
/// The stream data that fits in one packet.
const PACKET_DATA_BYTES: usize = PACKET_BYTES_MAX - PACKET_HEADER_BYTES - STREAM_HEADER_BYTES;
/// The length that precedes each message in a stream.
const LENGTH_PREFIX_BYTES: usize = 4;

/// A QUIC ACK frame with one range.
const ACK_FRAME_BYTES: usize = 7;
const ACK_PACKET_BYTES: usize = PACKET_HEADER_BYTES + ACK_FRAME_BYTES;
/// How long a receiver may delay the acknowledgement of a single packet (RFC 9000, section 13.2).
const ACK_DELAY_US: u64 = 25_000;
/// About how often a packet can be sent before its connection times out.
const TRANSMISSIONS_MAX: f64 = 10.0;

/// The size of an IP packet in the handshake, which QUIC pads.
const INITIAL_PACKET_BYTES: usize = 20 + 8 + 1_200;
/// The cost of a new connection: three flights for mutual TLS, and four path MTU probes from each side.
const HANDSHAKE_BYTES: usize =
    3 * INITIAL_PACKET_BYTES + 2 * 4 * (PACKET_BYTES_MAX + ACK_PACKET_BYTES);
/// The cost of an unanswered dial: the first packet, two more after each of five probe timeouts, and one to close.
const FAILED_DIAL_BYTES: usize = (1 + 2 * 5 + 1) * INITIAL_PACKET_BYTES;
/// How long a gateway redials quickly after it has lost a link.
const QUICK_REDIAL_WINDOW_US: u64 = 300_000_000;
/// A dial's timeout plus the backoff that follows it, during and after that window.
const QUICK_REDIAL_PERIOD_S: f64 = 1.5 + 0.5;
const SLOW_REDIAL_PERIOD_S: f64 = 3.0 + 5.0;

/// In each interval, a gateway starts a round of membership gossip with [`GOSSIP_FANOUT`] peers.
const GOSSIP_INTERVAL_S: f64 = 5.0;
const GOSSIP_FANOUT: usize = 3;
/// The headers of a round's three messages. The first two also carry a digest that lists all members.
const GOSSIP_HEADER_BYTES: usize = 80;
/// A member's entry in a digest. After compression, little more than its replica ID and its heartbeat remain.
const DIGEST_ENTRY_BYTES: usize = 16 + 1;

/// Mesh traffic by kind, in bytes or in bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct WireBytes {
    /// Pushed cache updates, load and registers.
    pub updates: f64,
    /// Version vectors, requests and other control messages.
    pub exchanges: f64,
    /// Pulled updates, anti-entropy sessions and state transfers.
    pub repair: f64,
    /// Summaries for the dashboard.
    pub summaries: f64,
    /// Membership gossip.
    pub membership: f64,
    /// IP, UDP and QUIC headers, acknowledgements, retransmissions, handshakes and unanswered dials.
    pub transport: f64,
}

impl WireBytes {
    /// Tells the readers of a report which parts of the traffic are estimated.
    pub const ESTIMATE_NOTE: &str = "Membership and transport traffic (IP, UDP and QUIC headers, acknowledgements, \
        retransmissions and handshakes) is estimated; the other kinds are counted.";

    /// Returns the sum of all kinds.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.by_kind().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns each kind's name and traffic.
    #[must_use]
    pub const fn by_kind(&self) -> [(&'static str, f64); 6] {
        [
            ("updates", self.updates),
            ("exchanges", self.exchanges),
            ("repair", self.repair),
            ("summaries", self.summaries),
            ("membership", self.membership),
            ("transport", self.transport),
        ]
    }

    /// Returns the average rates since an `earlier` reading that was taken `seconds` ago, or zeros if no time has passed.
    #[must_use]
    pub fn per_second_since(&self, earlier: &Self, seconds: f64) -> Self {
        if seconds <= 0.0 {
            return Self::default();
        }

        Self {
            updates: (self.updates - earlier.updates) / seconds,
            exchanges: (self.exchanges - earlier.exchanges) / seconds,
            repair: (self.repair - earlier.repair) / seconds,
            summaries: (self.summaries - earlier.summaries) / seconds,
            membership: (self.membership - earlier.membership) / seconds,
            transport: (self.transport - earlier.transport) / seconds,
        }
    }

    /// Returns the counter that a frame belongs to.
    fn counter_for(&mut self, class: Class, frame: &[u8]) -> &mut f64 {
        match class {
            Class::Push => &mut self.updates,
            Class::Repair => &mut self.repair,
            Class::Control if covey_mesh::frame_kind(frame) == Some("Summary") => {
                &mut self.summaries
            }
            Class::Control => &mut self.exchanges,
        }
    }

    /// Adds the overhead of sending `data_bytes`, including the expected retransmissions at a packet loss of `loss`.
    fn add_transport(&mut self, data_bytes: f64, overhead_bytes: f64, loss: f64) {
        let transmissions = (1.0 / (1.0 - loss)).min(TRANSMISSIONS_MAX);
        self.transport += (data_bytes + overhead_bytes) * transmissions - data_bytes;
    }

    /// Adds the membership gossip that one link carries on average in `seconds`, in a mesh of at least two `members`.
    fn add_gossip(&mut self, members: usize, seconds: f64, loss: f64) {
        let peers = members - 1;
        let chance_per_end = GOSSIP_FANOUT.min(peers) as f64 / peers as f64;
        let rounds = 2.0 * chance_per_end * seconds / GOSSIP_INTERVAL_S;

        // Each message acknowledges the previous one, so only the last needs a separate acknowledgement.
        let digest_bytes = members * DIGEST_ENTRY_BYTES;
        let packets = 2 * digest_bytes.div_ceil(PACKET_DATA_BYTES) + 1;
        let overhead_bytes = packets * (PACKET_HEADER_BYTES + STREAM_HEADER_BYTES)
            + 3 * LENGTH_PREFIX_BYTES
            + 2 * ACK_FRAME_BYTES
            + ACK_PACKET_BYTES;

        let data_bytes = rounds * (GOSSIP_HEADER_BYTES + 2 * digest_bytes) as f64;
        self.membership += data_bytes;
        self.add_transport(data_bytes, rounds * overhead_bytes as f64, loss);
    }
}

/// The traffic so far, and the state needed to estimate its overhead.
pub(crate) struct WireMeter {
    bytes: WireBytes,
    /// One entry for each unordered pair of gateways.
    links: Vec<MeteredLink>,
}

impl WireMeter {
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            bytes: WireBytes::default(),
            links: vec![MeteredLink::default(); nodes * (nodes + 1) / 2],
        }
    }

    /// Returns the bytes that all gateways together have sent since the run started.
    pub(crate) fn sent(&self, now_us: u64, network: &Network) -> WireBytes {
        // Frames are metered when they are queued, but a saturated link may not have sent them yet.
        let mut bytes = self.bytes;
        for (class, frame) in network.unsent(now_us) {
            *bytes.counter_for(class, &frame.bytes) -= frame.bytes.len() as f64;
            bytes.transport -= (frame.wire_bytes - frame.bytes.len() as u64) as f64;
        }
        bytes
    }

    /// Counts a frame and the packets that carry it at a packet loss of `loss`, and returns their total size.
    pub(crate) fn count_frame(
        &mut self,
        now_us: u64,
        route: Route,
        frame: &[u8],
        loss: f64,
    ) -> u64 {
        let Route { from, to, class } = route;
        let direction = usize::from(from < to);
        let overhead_bytes = self.link(from, to).send(direction, frame.len(), now_us);

        let bytes = &mut self.bytes;
        let transport_before = bytes.transport;
        *bytes.counter_for(class, frame) += frame.len() as f64;
        bytes.add_transport(frame.len() as f64, overhead_bytes as f64, loss);
        frame.len() as u64 + (bytes.transport - transport_before) as u64
    }

    /// Counts a completed handshake.
    pub(crate) fn count_handshake(&mut self, loss: f64) {
        self.bytes.add_transport(0.0, HANDSHAKE_BYTES as f64, loss);
    }

    /// Counts the traffic between two gateways that their nodes have not caused, since the previous call: membership
    /// gossip while their link is up, and unanswered dials while it is down. A stopped gateway is assumed to be a seed,
    /// which peers keep dialling even after a graceful shutdown.
    pub(crate) fn count_background(
        &mut self,
        now_us: u64,
        network: &Network,
        hosts: &[Host],
        one: usize,
        other: usize,
    ) {
        let is_active = |gateway: usize| hosts[gateway].active_node().is_some();
        let active_ends = u8::from(is_active(one)) + u8::from(is_active(other));

        let link = self.link(one, other);
        let seconds = (now_us - link.counted_us) as f64 / 1e6;
        link.counted_us = now_us;

        if network.is_up(one, other) {
            link.last_up_us = Some(now_us);
            if active_ends == 2 {
                let loss = network.loss(one, other);
                self.bytes.add_gossip(running(hosts).count(), seconds, loss);
            }
            return;
        }

        let can_connect = network.are_mutually_reachable(one, other)
            && !network.is_too_slow_to_connect(one, other);
        let period_s = match link.last_up_us {
            Some(up_us) if now_us - up_us <= QUICK_REDIAL_WINDOW_US => QUICK_REDIAL_PERIOD_S,
            // The gateways have not met yet, and their first dial will be answered.
            None if active_ends < 2 || can_connect => return,
            Some(_) | None => SLOW_REDIAL_PERIOD_S,
        };
        let dials = f64::from(active_ends) * seconds / period_s;
        self.bytes.transport += dials * FAILED_DIAL_BYTES as f64;
    }

    fn link(&mut self, one: usize, other: usize) -> &mut MeteredLink {
        let higher = one.max(other);
        &mut self.links[higher * (higher + 1) / 2 + one.min(other)]
    }
}

#[derive(Clone, Copy, Default)]
struct MeteredLink {
    /// The latest packet in each direction.
    last_packets: [LastPacket; 2],
    /// The time up to which gossip and dials have been counted.
    counted_us: u64,
    /// When the link was last seen up, or `None` if it never was.
    last_up_us: Option<u64>,
}

#[derive(Clone, Copy, Default)]
struct LastPacket {
    sent_us: u64,
    free_bytes: usize,
    /// Whether its acknowledgement has yet to be counted.
    awaits_ack: bool,
}

impl MeteredLink {
    /// Packs a frame into packets in `direction` (0 or 1), and returns the bytes of headers and acknowledgements.
    ///
    /// The network delay is ignored, because it shifts the acknowledgements but hardly changes their number.
    fn send(&mut self, direction: usize, frame_bytes: usize, now_us: u64) -> usize {
        let mut overhead_bytes = LENGTH_PREFIX_BYTES;

        // An acknowledgement that found no data to travel with in time has taken a packet of its own.
        for packet in &mut self.last_packets {
            if packet.awaits_ack && now_us > packet.sent_us + ACK_DELAY_US {
                packet.awaits_ack = false;
                overhead_bytes += ACK_PACKET_BYTES;
            }
        }

        // Frames that are sent in both directions at once cross, so neither can acknowledge the other.
        let received = &mut self.last_packets[1 - direction];
        if received.awaits_ack && received.sent_us < now_us {
            received.awaits_ack = false;
            overhead_bytes += ACK_FRAME_BYTES;
        }

        // Frames that a node sends at the same instant share packets.
        let last = &mut self.last_packets[direction];
        let free_bytes = if last.sent_us == now_us {
            last.free_bytes
        } else {
            0
        };
        let data_bytes = LENGTH_PREFIX_BYTES + frame_bytes;
        let packets = data_bytes
            .saturating_sub(free_bytes)
            .div_ceil(PACKET_DATA_BYTES);
        overhead_bytes += packets * (PACKET_HEADER_BYTES + STREAM_HEADER_BYTES);

        // Every second packet is acknowledged immediately.
        let unacknowledged = packets + usize::from(last.awaits_ack);
        *last = LastPacket {
            sent_us: now_us,
            free_bytes: free_bytes + packets * PACKET_DATA_BYTES - data_bytes,
            awaits_ack: unacknowledged % 2 == 1,
        };
        overhead_bytes + unacknowledged / 2 * ACK_PACKET_BYTES
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::scenario::file::{Overrides, Scenario};
    use crate::world::{Checks, RunOptions, World};

    const FRAME_OVERHEAD: usize = PACKET_HEADER_BYTES + STREAM_HEADER_BYTES + LENGTH_PREFIX_BYTES;

    /// Returns the overhead of a small frame that follows another one in direction 0.
    fn second_frame_overhead(direction: usize, after_us: u64) -> usize {
        let mut link = MeteredLink::default();
        assert_eq!(link.send(0, 100, 0), FRAME_OVERHEAD);
        link.send(direction, 100, after_us)
    }

    /// Returns the rates per gateway from second 20 to second 40, in a fleet with a light load.
    fn rates(keys: &str) -> WireBytes {
        let text = format!(
            "gateways = 3
            workers = 4
            compare = ['covey']
            warmup = '0s'
            duration = '60s'
            engine = {{ cache_tokens = 70_000, prefill_tokens_per_s = 8_000 }}
            workload = {{ kind = 'coding-agents', clients = 6, pause = {{ mean = '1s' }} }}
            {keys}"
        );
        let scenario = Scenario::parse(&text, Path::new("test"), Overrides::default())
            .expect("a valid scenario");
        let options = RunOptions {
            checks: Checks::Off,
            ..RunOptions::default()
        };
        let mut world = World::new(scenario.plan, options);

        let [earlier, later] = [20_000_000, 40_000_000].map(|until_us| {
            while world.now_us() < until_us {
                assert!(world.step());
            }
            world.wire_bytes()
        });
        later.per_second_since(&earlier, 3.0 * 20.0)
    }

    #[test]
    fn simultaneous_frames_share_a_packet_and_a_large_frame_takes_several() {
        assert_eq!(second_frame_overhead(0, 0), LENGTH_PREFIX_BYTES);

        let headers = 4 * (PACKET_HEADER_BYTES + STREAM_HEADER_BYTES) + LENGTH_PREFIX_BYTES;
        assert_eq!(
            MeteredLink::default().send(0, 5_000, 0),
            headers + 2 * ACK_PACKET_BYTES
        );
    }

    #[test]
    fn only_a_prompt_reply_saves_the_acknowledgement_packet() {
        assert_eq!(
            second_frame_overhead(1, 10_000),
            FRAME_OVERHEAD + ACK_FRAME_BYTES
        );
        assert_eq!(
            second_frame_overhead(1, 30_000),
            FRAME_OVERHEAD + ACK_PACKET_BYTES
        );
    }

    #[test]
    fn lost_packets_are_sent_again_but_not_forever() {
        for (loss, expected) in [(0.0, 100.0), (0.5, 1_100.0), (1.0, 9_100.0)] {
            let mut bytes = WireBytes::default();
            bytes.add_transport(900.0, 100.0, loss);
            assert!((bytes.transport - expected).abs() < 1e-6, "{bytes:?}");
        }
    }

    /// Under this load, real gateways sent 44 % more than their frames, including 72 B/s of membership gossip.
    #[test]
    fn the_overhead_matches_that_of_real_gateways() {
        let rates = rates("");
        let frames = rates.total() - rates.transport - rates.membership;

        assert!((1.3..1.6).contains(&(rates.total() / frames)), "{rates:?}");
        assert!((60.0..85.0).contains(&rates.membership), "{rates:?}");
        assert!(
            rates.updates.min(rates.exchanges).min(rates.summaries) > 0.0,
            "{rates:?}"
        );
    }

    #[test]
    fn redialling_an_unreachable_gateway_costs_more_than_a_calm_link() {
        let partitioned = rates("fault = [{ partition = 'gw-0', at = '1s', for = '45s' }]");
        assert!(partitioned.total() > rates("").total(), "{partitioned:?}");
    }
}
