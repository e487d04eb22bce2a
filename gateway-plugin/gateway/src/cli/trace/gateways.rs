//! [`Gateways`]: the gateways behind the addresses of `--admin`.
//!
//! The mesh does not carry admin addresses. So a host name stands for all its addresses, as that of a headless service
//! does, and members of the mesh without an address are reported.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::net::lookup_host;

use super::super::client::{AdminClient, ToolError};
use crate::admin::MeshReport;
use crate::admin::printable::printable;

/// A gateway that has responded.
pub(super) struct Gateway {
    pub(super) name: String,
    pub(super) client: AdminClient,
}

/// The gateways to record. They compute equal hashes for equal prompts.
pub(super) struct Gateways {
    pub(super) list: Vec<Gateway>,
    pub(super) block_bytes: u32,
    /// Names of their peers that are not in the list.
    pub(super) missing: Vec<String>,
}

/// Returns each gateway once, also if it has several addresses.
pub(super) async fn find(admins: &[String], timeout: Duration) -> Result<Gateways, ToolError> {
    let found = try_join_all(admins.iter().map(|admin| behind(admin, timeout))).await?;
    let mut found: Vec<_> = found.into_iter().flatten().collect();
    let mut replicas = BTreeSet::new();
    found.retain(|(_, report)| replicas.insert(report.status.replica_id.clone()));
    let Some((first, MeshReport { config, .. })) = found.first() else {
        return Err(ToolError("--admin has no address".to_owned()));
    };
    let differs = |(_, other): &&(AdminClient, MeshReport)| {
        other.config.key_id != config.key_id || other.config.block_bytes != config.block_bytes
    };
    if let Some((other, _)) = found.iter().find(differs) {
        return Err(ToolError(format!(
            "the gateways at {} and {} have different secrets or block sizes, so their prompts cannot be compared; record each \
             mesh in its own file",
            first.admin, other.admin
        )));
    }
    let block_bytes = config.block_bytes;
    let peers = found.iter().flat_map(|(_, report)| &report.status.peers);
    let missing: BTreeSet<_> = peers
        .filter(|peer| peer.is_reachable() && !replicas.contains(&peer.replica_id))
        .map(|peer| peer.name.clone())
        .collect();
    let list = found.into_iter().map(|(client, report)| Gateway {
        name: printable(&report.status.name),
        client,
    });
    Ok(Gateways {
        list: list.collect(),
        block_bytes,
        missing: missing.into_iter().collect(),
    })
}

/// Returns the gateways at the addresses of a host. One is sufficient, because few listen on both IPv4 and IPv6.
async fn behind(
    admin: &str,
    timeout: Duration,
) -> Result<Vec<(AdminClient, MeshReport)>, ToolError> {
    let resolved = lookup_host(admin).await.into_iter().flatten();
    let mut addresses: Vec<_> = resolved.map(|address| address.to_string()).collect();
    if addresses.is_empty() {
        // It is a URL, or the client reports why it is invalid.
        addresses.push(admin.to_owned());
    }
    let ask = async |address: &String| {
        let client = AdminClient::new(address, timeout)?;
        let report = client.json("/mesh").await?;
        Ok((client, report))
    };
    let mut results = join_all(addresses.iter().map(ask)).await;
    if results.iter().any(Result::is_ok) {
        results.retain(Result::is_ok);
    }
    results.into_iter().collect()
}
