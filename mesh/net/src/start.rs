//! Starts a mesh member. Configuration errors are detected before any thread is spawned.

use std::sync::Arc;

use covey_crdt::timestamp::WallMs;
use covey_mesh::net_config::Seed;

use crate::authentication::secrets::Secrets;
use crate::config::start_error::StartError;
use crate::config::{MeshConfig, NetConfig};
use crate::discovery::membership::{MakeMembership, chitchat};
use crate::discovery::own_address::OwnAddress;
use crate::driver::watchdog::Watchdog;
use crate::links::network::NetResources;
use crate::mesh::Mesh;
use crate::persistence::claim::Claim;
use crate::platform::{Platform, System, new_replica_id};
use crate::shared::{Shared, ThreadState};
use crate::transport::quic::canonical;

/// Starts a mesh member and returns immediately. The member connects to its peers in the background.
///
/// # Errors
/// [`StartError`] if the configuration is invalid, or if the port or the state directory is in use. A directory that is
/// in use is tried again for about 3 s.
pub fn start(config: MeshConfig) -> Result<Mesh, StartError> {
    let claim = match &config.state {
        Some(state) => Some(Claim::new(&state.dir, &config.node, config.net.is_none())?),
        None => None,
    };

    let platform: Arc<dyn Platform> = Arc::new(System::new());
    let resources = match &config.net {
        Some(net) => Some(Arc::new(open_resources(
            &*platform,
            net,
            Box::new(chitchat),
        )?)),
        None => None,
    };

    let initial_state = ThreadState::new(
        new_replica_id(&*platform, WallMs(0)),
        config.node.name.as_str(),
        platform.mono(),
    );
    let shared = Arc::new(Shared::new(platform, Arc::new(initial_state)));
    let address = resources
        .as_ref()
        .map(|resources| Arc::clone(&resources.address));

    let watchdog = Watchdog {
        config: Arc::new(config),
        resources,
        shared: Arc::clone(&shared),
        _claim: claim,
    };
    watchdog
        .start()
        .map_err(|error| StartError::Thread { error })?;
    Ok(Mesh::new(shared, address))
}

/// Checks the configuration, binds the port and derives the certificate authority.
pub(crate) fn open_resources(
    platform: &dyn Platform,
    net: &NetConfig,
    make_membership: MakeMembership,
) -> Result<NetResources, StartError> {
    let secrets = Secrets::new(&net.secret, &net.accepted_secrets)?;

    // The resolver needs every seed on its own, and with a port.
    let seeds = Seed::parse_list(&net.seeds)?;
    let mut config = net.clone();
    config.seeds = seeds.iter().map(Seed::to_string).collect();

    let listen_error = |error| StartError::Listen {
        address: net.listen,
        error,
    };
    let port = platform.bind(net.listen).map_err(listen_error)?;
    let bound = port.address().map_err(listen_error)?;

    Ok(NetResources {
        config,
        port,
        secrets,
        address: Arc::new(OwnAddress::new(canonical(bound), net.advertise.as_ref())),
        make_membership,
    })
}
