//! The part of `--check` that looks at the host: it fails for a directory or an address that would stop a start.
//!
//! A gateway may be running with the same settings, so the check changes nothing, and an address that is in use passes.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;

use covey::StartError;
use covey_mesh_net::StartError as MeshError;

use super::run::{RunError, bound_socket};
use crate::config::{ClientProtocol, Config};

/// Checks that a gateway could start with `config` on this host, as this user.
pub(crate) fn check(config: &Config) -> Result<(), RunError> {
    let health_listen = match config.protocol {
        ClientProtocol::Picker { health_listen } => Some(health_listen),
        ClientProtocol::Gateway | ClientProtocol::Embedded => None,
    };
    let addresses = [
        ("listen", Some(config.listen)),
        ("grpc_health_port", health_listen),
        ("admin_listen", Some(config.admin_listen)),
        ("metrics_listen", config.metrics_listen),
    ];
    for (setting, address) in addresses {
        if let Some(address) = address
            && let Err(error) = bound_socket(address)
            && error.kind() != ErrorKind::AddrInUse
        {
            return Err(RunError::Listen {
                setting,
                address,
                error,
            });
        }
    }

    check_mesh(&config.covey.mesh).map_err(|error| RunError::Covey(StartError::Mesh(error)))
}

fn check_mesh(mesh: &covey::MeshSettings) -> Result<(), MeshError> {
    if let Some(state) = &mesh.state {
        let dir = state.dir.clone();
        check_writable(&dir).map_err(|error| MeshError::StateDir { dir, error })?;
    }

    // Holding the real port, however briefly, could make a gateway fail that is just starting.
    if let Some(address) = mesh.net.as_ref().map(|net| net.listen) {
        UdpSocket::bind(SocketAddr::new(address.ip(), 0))
            .map_err(|error| MeshError::Listen { address, error })?;
    }
    Ok(())
}

/// Probes the nearest existing ancestor of `dir`, because creating the directory here could give it the wrong owner.
fn check_writable(dir: &Path) -> io::Result<()> {
    let existing = dir
        .ancestors()
        .find(|ancestor| ancestor.symlink_metadata().is_ok());
    let probe = existing
        .unwrap_or(Path::new("."))
        .join(format!(".covey-check-{}", std::process::id()));

    std::fs::File::create_new(&probe)?;
    std::fs::remove_file(&probe)
}
