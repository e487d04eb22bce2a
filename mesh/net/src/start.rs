//! Starts a mesh member. Configuration errors are detected before any thread is spawned.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::config::{MeshConfig, NetConfig, StateConfig};
use crate::membership::{MakeMembership, chitchat};
use crate::mesh::Mesh;
use crate::network::NetResources;
use crate::platform::{Platform, System, new_replica_id};
use crate::secrets::Secrets;
use crate::shared::{Shared, ThreadState};
use crate::start_error::StartError;
use crate::state_file::check_dir;
use crate::transport::canonical;
use crate::watchdog::Watchdog;

/// Starts a mesh member and returns immediately. The member connects to its peers in the background.
///
/// # Errors
/// [`StartError`] if the configuration is invalid or the port is in use.
pub fn start(config: MeshConfig) -> Result<Mesh, StartError> {
    if let Some(StateConfig { dir, .. }) = config.state.clone() {
        check_dir(&dir).map_err(|error| StartError::StateDir { dir, error })?;
    }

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
        new_replica_id(&*platform, 0),
        config.node.name.as_str(),
        platform.mono(),
    );
    let shared = Arc::new(Shared::new(platform, Arc::new(initial_state)));
    let bound = resources.as_ref().map(|resources| resources.bound);
    let advertised = resources.as_ref().map(|resources| resources.advertised);

    let watchdog = Watchdog {
        config: Arc::new(config),
        resources,
        shared: Arc::clone(&shared),
    };
    watchdog
        .start()
        .map_err(|error| StartError::Thread { error })?;
    Ok(Mesh::new(shared, bound, advertised))
}

/// Checks the configuration, binds the port and derives the certificate authority.
pub(crate) fn open_resources(
    platform: &dyn Platform,
    net: &NetConfig,
    make_membership: MakeMembership,
) -> Result<NetResources, StartError> {
    let secrets = Secrets::new(&net.secret, &net.accepted_secrets)?;
    check_addresses(net)?;

    let listen_error = |error| StartError::Listen {
        address: net.listen,
        error,
    };
    let port = platform.bind(net.listen).map_err(listen_error)?;
    let bound = port.address().map_err(listen_error)?;

    let mut advertised = net.advertise.unwrap_or(bound);
    if advertised.port() == 0 {
        advertised.set_port(bound.port());
    }

    Ok(NetResources {
        config: net.clone(),
        port,
        secrets,
        bound: canonical(bound),
        advertised: canonical(advertised),
        make_membership,
    })
}

/// Checks that peers can dial the advertised address, and that every seed has the form `host:port`.
fn check_addresses(net: &NetConfig) -> Result<(), StartError> {
    let address = net.advertise.unwrap_or(net.listen);
    if address.ip().is_unspecified() {
        return Err(StartError::AdvertiseWildcard {
            address,
            is_configured: net.advertise.is_some(),
        });
    }

    match net.seeds.iter().find(|seed| !is_host_port(seed)) {
        Some(seed) => Err(StartError::Seed { seed: seed.clone() }),
        None => Ok(()),
    }
}

/// Returns whether `seed` is an IP address or host name followed by a nonzero port.
fn is_host_port(seed: &str) -> bool {
    if seed
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.port() != 0)
    {
        return true;
    }
    seed.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains([':', '/', '[', ']', ' '])
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_names_or_addresses_with_a_port() {
        for good in [
            "10.0.0.1:7946",
            "[::1]:7946",
            "covey.ns.svc:7946",
            "localhost:1",
        ] {
            assert!(is_host_port(good), "{good}");
        }
        for bad in [
            "",
            "host",
            "host:",
            ":1",
            "host:0",
            "::1",
            "http://h:1",
            "h:70000",
            "10.0.0.1",
            "[::1]",
        ] {
            assert!(!is_host_port(bad), "{bad}");
        }
    }
}
