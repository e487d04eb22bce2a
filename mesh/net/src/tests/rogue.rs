//! A member with a valid certificate that uses QUIC directly, to simulate a faulty or malicious version.

use std::net::SocketAddr;
use std::sync::Arc;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::class::Class;
use quinn::{Connection, Endpoint, RecvStream, SendStream};

use super::platform::VirtualPlatform;
use super::process::SECRET;
use super::rng::SeededRng;
use super::world::World;
use crate::authentication::identity::{Identity, SERVER_NAME};
use crate::authentication::tls::Tls;
use crate::platform::Platform;
use crate::transport::framing::{Hello, length_prefix, read_kind};
use crate::transport::quic::{client_config, endpoint};
use crate::{Secrets, WireVersions, derive_hash_key};

pub(super) const REPLICA_ID: ReplicaId = ReplicaId(0xbad);

/// A linked rogue peer: both hellos have been exchanged.
pub(super) struct Rogue {
    _endpoint: Endpoint,
    pub(super) connection: Connection,
    pub(super) control_out: SendStream,
    pub(super) control_in: RecvStream,
}

impl Rogue {
    /// Connects to the gateway at `to`.
    pub(super) async fn link(world: &World, to: SocketAddr) -> Self {
        let own = SocketAddr::from(([10, 0, 9, 9], 9_999));
        let platform = Arc::new(VirtualPlatform::new(
            world.simulation.network.clone(),
            own,
            world.simulation.start,
            SeededRng::new(world.simulation.seed, "rogue"),
        ));
        let platform: Arc<dyn Platform> = platform;

        let secrets = Secrets::new(&SECRET, &[]).expect("derives");
        let me = Identity {
            name: GatewayName::new("rogue").expect("a name"),
            replica_id: REPLICA_ID,
            versions: WireVersions::local(),
        };
        let key_id = derive_hash_key(&SECRET).id();
        let tls = Tls::new(&secrets, &me, key_id, &platform).expect("configures");

        let socket = platform
            .bind(own)
            .and_then(|port| port.open())
            .expect("the port is free");
        let endpoint = endpoint(socket, &*platform, &SECRET, &me.name, &tls).expect("an endpoint");
        let connecting = endpoint
            .connect_with(client_config(&tls), to, SERVER_NAME)
            .expect("dials");
        let connection = connecting.await.expect("connects");

        let mut control_out = connection.open_uni().await.expect("opens");
        let hello = Hello {
            replica_id: REPLICA_ID,
            dial: 1,
            advertised: own,
            cluster: 0,
            is_from_memory: false,
        }
        .encode();
        let first = [&[Class::Control as u8], &length_prefix(&hello)[..], &hello].concat();
        control_out.write_all(&first).await.expect("writes");

        let mut control_in = connection
            .accept_uni()
            .await
            .expect("the peer's control stream");
        assert_eq!(read_kind(&mut control_in).await, Ok(Class::Control as u8));
        assert!(Hello::read(&mut control_in).await.expect("reads").is_some());
        Self {
            _endpoint: endpoint,
            connection,
            control_out,
            control_in,
        }
    }
}
