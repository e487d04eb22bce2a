//! Resolves the `--admin` addresses to the gateways that `covey trace` records.
//!
//! Gateways do not know each other's admin addresses, so the user must list them all. To make this easier, a host name
//! expands to all of its addresses, which suits a headless Kubernetes service. Mesh members that were left out are
//! reported.

use std::collections::BTreeSet;
use std::time::Duration;

use covey_status::trace::Fleet;
use futures_util::future::{join_all, try_join_all};
use tokio::net::lookup_host;

use super::super::client::{AdminClient, ToolError};
use crate::admin::MeshReport;
use crate::admin::printable::printable;

/// A reachable gateway.
pub(super) struct Gateway {
    pub(super) name: String,
    pub(super) client: AdminClient,
}

/// The gateways to record, which all hash prompts in the same way.
pub(super) struct Gateways {
    pub(super) list: Vec<Gateway>,
    /// The size of the blocks into which prompts are split for hashing.
    pub(super) block_bytes: u32,
    /// Names of reachable mesh members that are not in `list`.
    pub(super) missing: Vec<String>,
    pub(super) fleet: Fleet,
}

/// Contacts every address and returns the distinct gateways. Fails if a host is unreachable, or if the gateways hash
/// prompts differently.
pub(super) async fn find(admins: &[String], timeout: Duration) -> Result<Gateways, ToolError> {
    let found = try_join_all(admins.iter().map(|admin| query_host(admin, timeout))).await?;
    let mut found: Vec<_> = found.into_iter().flatten().collect();

    // A gateway may have several addresses, but its replica ID identifies the process.
    let mut replica_ids = BTreeSet::new();
    found.retain(|(_, report)| replica_ids.insert(report.status.replica_id.clone()));

    let Some((first, MeshReport { config, .. })) = found.first() else {
        return Err(ToolError(
            "--admin requires at least one address".to_owned(),
        ));
    };
    let incompatible = found.iter().find(|(_, other)| {
        other.config.key_id != config.key_id || other.config.block_bytes != config.block_bytes
    });
    if let Some((other, _)) = incompatible {
        return Err(ToolError(format!(
            "the gateways at {} and {} have different secrets or block sizes, so their prompts cannot be compared; record each \
             mesh in its own file",
            first.admin, other.admin
        )));
    }
    let block_bytes = config.block_bytes;

    let peers = found.iter().flat_map(|(_, report)| &report.status.peers);
    let missing: BTreeSet<_> = peers
        .filter(|peer| peer.is_reachable() && !replica_ids.contains(&peer.replica_id))
        .map(|peer| peer.name.clone())
        .collect();

    let reports: Vec<_> = found.iter().map(|(_, report)| report).collect();
    let fleet = super::fleet::describe(&reports);

    let list = found.into_iter().map(|(client, report)| Gateway {
        name: printable(&report.status.name),
        client,
    });
    Ok(Gateways {
        list: list.collect(),
        block_bytes,
        missing: missing.into_iter().collect(),
        fleet,
    })
}

/// Fetches the status from every address that `admin` resolves to. Fails only if all of them fail, because few gateways
/// listen on both IPv4 and IPv6.
async fn query_host(
    admin: &str,
    timeout: Duration,
) -> Result<Vec<(AdminClient, MeshReport)>, ToolError> {
    let resolved = lookup_host(admin).await.into_iter().flatten();
    let mut addresses: Vec<_> = resolved.map(|address| address.to_string()).collect();
    if addresses.is_empty() {
        // `admin` is either a URL or invalid. The HTTP client accepts the former and reports the latter.
        addresses.push(admin.to_owned());
    }

    let mut results = join_all(
        addresses
            .iter()
            .map(|address| query_address(address, timeout)),
    )
    .await;
    if results.iter().any(Result::is_ok) {
        results.retain(Result::is_ok);
    }
    results.into_iter().collect()
}

async fn query_address(
    address: &str,
    timeout: Duration,
) -> Result<(AdminClient, MeshReport), ToolError> {
    let client = AdminClient::new(address, timeout)?;
    let report = client.json("/mesh").await?;
    Ok((client, report))
}
