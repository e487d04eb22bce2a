//! The platform for a simulated process: virtual clocks, seeded randomness, a simulated port and simulated membership.
//!
//! Chitchat needs real sockets and randomness, so it is replaced by a service that reads the simulation's true state.
//! That service reports changes after a random delay, and is sometimes wrong. Connections still open their membership
//! stream as usual.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use parking_lot::Mutex;
use quinn::{Connection, Runtime};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::network::Network;
use super::now;
use super::rng::SeededRng;
use super::socket::{Gates, VirtualPort, VirtualRuntime};
use crate::discovery::membership::{MemberChange, Membership, MembershipConfig};
use crate::platform::udp_port::Port;
use crate::platform::{Platform, Task};
use crate::shared::Shared;
use crate::transport::framing::{FrameError, read_bounded};

/// Wall clock of all hosts at the start of a simulation, without their offsets.
const EPOCH_MS: u64 = 1_800_000_000_000;
const POLL: Duration = Duration::from_millis(100);
const MESSAGE_BYTES_MAX: u32 = 65_507;

/// The running processes by address.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory(Arc<Mutex<BTreeMap<SocketAddr, Arc<Shared>>>>);

impl Directory {
    pub(super) fn add(&self, address: SocketAddr, shared: Arc<Shared>) {
        self.0.lock().insert(address, shared);
    }

    pub(super) fn remove(&self, address: SocketAddr) {
        self.0.lock().remove(&address);
    }

    fn replica_ids(&self) -> Vec<(SocketAddr, ReplicaId)> {
        let processes = self.0.lock();
        processes
            .iter()
            .map(|(address, shared)| (*address, shared.current.load().replica_id()))
            .collect()
    }
}

/// How slow and unreliable the simulated membership service is.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReportQuality {
    /// Longest delay until a live member is reported.
    pub(super) up_ms: u64,
    /// Longest delay until a dead member is reported.
    pub(super) down_ms: u64,
    /// Probability per check that a live member is reported as down for a while.
    pub(super) wrong_permille: u64,
}

impl ReportQuality {
    pub(super) const fn good() -> Self {
        Self {
            up_ms: 400,
            down_ms: 1_500,
            wrong_permille: 0,
        }
    }
}

/// Platform of one simulated process.
#[derive(Debug)]
pub(super) struct VirtualPlatform {
    pub(super) network: Network,
    pub(super) directory: Directory,
    pub(super) address: SocketAddr,
    pub(super) wall_offset_ms: i64,
    pub(super) report_quality: Mutex<ReportQuality>,
    /// Gates of the latest replica ID.
    pub(super) gates: Mutex<Gates>,
    pub(super) start: Instant,
    pub(super) rng: Mutex<SeededRng>,
}

impl VirtualPlatform {
    /// Creates a platform with an accurate clock and no known peers.
    pub(super) fn new(
        network: Network,
        address: SocketAddr,
        start: Instant,
        rng: SeededRng,
    ) -> Self {
        Self {
            network,
            directory: Directory::default(),
            address,
            wall_offset_ms: 0,
            report_quality: Mutex::new(ReportQuality::good()),
            gates: Mutex::default(),
            start,
            rng: Mutex::new(rng),
        }
    }

    /// Returns the gates of the latest replica ID.
    pub(super) fn gates(&self) -> Gates {
        self.gates.lock().clone()
    }

    /// Creates gates for a new replica ID.
    pub(super) fn renew_gates(&self) -> Gates {
        *self.gates.lock() = Gates::default();
        self.gates()
    }
}

impl Platform for VirtualPlatform {
    fn mono(&self) -> MonoTime {
        MonoTime {
            us: u64::try_from((now() - self.start).as_micros()).expect("a short run"),
        }
    }

    fn wall(&self) -> WallMs {
        let true_ms = EPOCH_MS + self.mono().us / 1_000;
        WallMs(true_ms.saturating_add_signed(self.wall_offset_ms))
    }

    fn instant(&self, at: MonoTime) -> Instant {
        self.start + Duration::from_micros(at.us)
    }

    fn fill(&self, bytes: &mut [u8]) {
        self.rng.lock().fill(bytes);
    }

    fn bind(&self, listen: SocketAddr) -> io::Result<Box<dyn Port>> {
        let address = if listen.ip().is_unspecified() {
            self.address
        } else {
            listen
        };
        let binding = self.network.bind(address).ok_or(io::ErrorKind::AddrInUse)?;
        Ok(Box::new(VirtualPort {
            network: self.network.clone(),
            address,
            listen,
            binding,
        }))
    }

    fn quic(&self) -> Arc<dyn Runtime> {
        Arc::new(VirtualRuntime(self.gates().quic))
    }

    fn resolve(&self, seed: String) -> Task<io::Result<Vec<SocketAddr>>> {
        let dns = Arc::clone(&self.network.dns);
        Box::pin(async move {
            if let Ok(address) = seed.parse() {
                return Ok(vec![address]);
            }

            let delay = dns.lock().delay;
            sleep(delay).await;
            let addresses = dns.lock().records.get(&seed).cloned();
            addresses.ok_or(io::ErrorKind::NotFound.into())
        })
    }

    fn source_address(&self, peer: SocketAddr) -> Option<IpAddr> {
        let source = if peer.ip().is_loopback() {
            peer
        } else {
            self.address
        };
        Some(source.ip())
    }

    fn is_local(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || ip == self.address.ip()
    }
}

/// The simulated membership service of one replica ID.
#[derive(Debug)]
pub(super) struct VirtualMembership {
    pub(super) platform: Arc<VirtualPlatform>,
    pub(super) config: MembershipConfig,
}

impl Membership for VirtualMembership {
    fn run(self: Arc<Self>, changes: mpsc::Sender<MemberChange>) -> Task<()> {
        Box::pin(async move {
            let mut rng =
                SeededRng::new(self.config.local.identity.replica_id.0 as u64, "membership");
            let mut members = BTreeMap::new();
            loop {
                sleep(POLL).await;
                for change in self.check(&mut members, &mut rng) {
                    if changes.send(change).await.is_err() {
                        return;
                    }
                }
            }
        })
    }

    fn serve(
        self: Arc<Self>,
        connection: Connection,
        _: ReplicaId,
    ) -> Task<Result<(), FrameError>> {
        Box::pin(async move {
            let streams = if connection.side().is_client() {
                connection.open_bi().await
            } else {
                connection.accept_bi().await
            };
            let (mut send, mut recv) = streams?;
            send.write_all(&0u32.to_le_bytes()).await?;
            loop {
                let _ = read_bounded(&mut recv, MESSAGE_BYTES_MAX).await?;
            }
        })
    }
}

/// State of a member in the failure detector.
struct Member {
    address: SocketAddr,
    is_reported: bool,
    /// Time at which the true state will be reported.
    due: Option<Instant>,
    /// End of a wrong report.
    wrong_until: Option<Instant>,
}

impl VirtualMembership {
    /// Compares the reports with the true state. Returns the changes that are due.
    fn check(
        &self,
        members: &mut BTreeMap<ReplicaId, Member>,
        rng: &mut SeededRng,
    ) -> Vec<MemberChange> {
        let now = now();
        let own = self.platform.address;
        let quality = *self.platform.report_quality.lock();
        let running = self.platform.directory.replica_ids();
        let reachable: BTreeMap<ReplicaId, SocketAddr> = running
            .into_iter()
            .filter(|(address, _)| {
                *address != own && self.platform.network.are_connected(own, *address)
            })
            .map(|(address, replica_id)| (replica_id, address))
            .collect();

        for (replica_id, address) in &reachable {
            let new = Member {
                address: *address,
                is_reported: false,
                due: None,
                wrong_until: None,
            };
            members.entry(*replica_id).or_insert(new);
        }

        let mut changes = Vec::new();
        for (replica_id, member) in members {
            let is_wrong = member.wrong_until.is_some_and(|until| now < until);
            if member.is_reported && !is_wrong && rng.happens(quality.wrong_permille) {
                member.wrong_until = Some(now + Duration::from_millis(rng.between(200, 3_000)));
                member.due = Some(now);
            }

            let is_live = reachable.contains_key(replica_id)
                && member.wrong_until.is_none_or(|until| now >= until);
            if is_live == member.is_reported {
                member.due = None;
                continue;
            }

            let delay_ms = if is_live {
                quality.up_ms
            } else {
                quality.down_ms
            };
            let due = *member.due.get_or_insert_with(|| {
                now + Duration::from_millis(rng.between(delay_ms / 3, delay_ms))
            });
            if now >= due {
                member.is_reported = is_live;
                member.due = None;
                let address = member.address;
                changes.push(if is_live {
                    MemberChange::Up(*replica_id, address)
                } else {
                    MemberChange::Down(*replica_id)
                });
            }
        }
        changes
    }
}
