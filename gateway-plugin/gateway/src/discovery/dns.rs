//! DNS service discovery: periodically resolves a service's A, AAAA or SRV records into worker addresses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_resolver::config::{
    ConnectionConfig, LookupIpStrategy, NameServerConfig, ResolverConfig,
};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::{Resolver, TokioResolver};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::services::Services;
use crate::config::{AddressState, Addresses, Discovery, Service};

/// Bounds on the refresh interval, which otherwise follows the records' TTL.
const REFRESH_MIN: Duration = Duration::from_secs(1);
const REFRESH_MAX: Duration = Duration::from_secs(30);
/// Timeout for all the queries of one refresh.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a refresh produced no addresses.
#[derive(Debug, thiserror::Error)]
enum RefreshError {
    #[error("the name has no addresses in DNS")]
    NoRecords,
    #[error("no response within {:?}", LOOKUP_TIMEOUT)]
    Timeout,
    #[error("{0}")]
    Resolver(NetError),
}

/// Keeps the service's addresses up to date until the task is aborted. After an error or an empty response, the last
/// known addresses are kept, because DNS servers have transient gaps.
pub(super) async fn watch(services: Arc<Services>, service: Service) {
    let lookup = services.failed_lookups.start(&service);
    let mut is_failing = false;

    loop {
        let server = services.config.load().dns_server;
        let delay = match refresh(server, &service).await {
            Ok((addresses, valid_until)) => {
                services.record(&service, addresses);
                lookup.succeed();
                is_failing = false;
                valid_until.saturating_duration_since(Instant::now())
            }
            Err(error) => {
                if !is_failing {
                    warn!(
                        service.name,
                        "DNS lookup failed, keeping the last known workers: {error}"
                    );
                }
                is_failing = true;

                // If cold starts are enabled, a service that is scaled to zero is not an incident.
                let allows_cold_start = !services.config.load().covey.cold_start_timeout.is_zero();
                if allows_cold_start && matches!(error, RefreshError::NoRecords) {
                    lookup.succeed();
                } else {
                    lookup.fail(error.to_string());
                }
                REFRESH_MIN
            }
        };
        sleep(delay.clamp(REFRESH_MIN, REFRESH_MAX)).await;
    }
}

/// Runs [`look_up`] with a timeout, and treats an empty result as an error.
async fn refresh(
    server: Option<SocketAddr>,
    service: &Service,
) -> Result<(Addresses, Instant), RefreshError> {
    match timeout(LOOKUP_TIMEOUT, look_up(server, service)).await {
        Ok(Ok((addresses, _))) if addresses.is_empty() => Err(RefreshError::NoRecords),
        Ok(Ok(resolved)) => Ok(resolved),
        Ok(Err(error)) if error.is_no_records_found() => Err(RefreshError::NoRecords),
        Ok(Err(error)) => Err(RefreshError::Resolver(error)),
        Err(_) => Err(RefreshError::Timeout),
    }
}

/// Resolves a service. Returns its addresses and the time at which the first record expires.
async fn look_up(
    server: Option<SocketAddr>,
    service: &Service,
) -> Result<(Addresses, Instant), NetError> {
    let resolver = resolver(server)?;
    let mut valid_until = Instant::now() + REFRESH_MAX;

    let mut targets = Vec::new();
    if service.discovery == Discovery::Srv {
        let records = resolver.srv_lookup(service.name.as_str()).await?;
        valid_until = valid_until.min(records.valid_until());
        for record in records.answers() {
            if let RData::SRV(srv) = &record.data {
                targets.push((srv.target.to_utf8(), srv.port));
            }
        }
    } else {
        targets.push((service.name.clone(), service.http_port()));
    }

    let mut addresses = Addresses::new();
    for (name, port) in targets {
        let ips = match resolver.lookup_ip(name.as_str()).await {
            // The SRV record of a deleted host must not hide the other targets.
            Err(error) if service.discovery == Discovery::Srv && error.is_no_records_found() => {
                continue;
            }
            result => result?,
        };
        valid_until = valid_until.min(ips.valid_until());

        let state = AddressState {
            is_ready: true,
            rank: None,
        };
        addresses.extend(ips.iter().map(|ip| (SocketAddr::new(ip, port), state)));
    }
    Ok((addresses, valid_until))
}

/// Creates a resolver for `server`, or for the system's name servers. Each lookup creates a new one, because the system
/// configuration can change.
fn resolver(server: Option<SocketAddr>) -> Result<TokioResolver, NetError> {
    let mut builder = match server {
        None => Resolver::builder_tokio()?,
        Some(server) => {
            let mut connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
            for connection in &mut connections {
                connection.port = server.port();
            }
            let server = NameServerConfig::new(server.ip(), true, connections.to_vec());
            let config = ResolverConfig::from_name_servers(vec![server]);
            Resolver::builder_with_config(config, TokioRuntimeProvider::default())
        }
    };

    // Use only one address family, or a dual-stack engine would appear as two workers.
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4thenIpv6;
    builder.build()
}
