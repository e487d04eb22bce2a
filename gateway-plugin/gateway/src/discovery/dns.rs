//! Looks up a service in DNS.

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

/// Shortest and longest pause between two lookups. In between, the records determine it.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Time limit for all lookups of a service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Looks up the service until the task is aborted. A response without addresses is ignored, because servers have
/// temporary gaps.
pub(super) async fn watch(services: Arc<Services>, service: Service) {
    let lookup = services.failed_lookups.start(&service);
    let mut has_failed = false;
    loop {
        let pause = match timeout(
            LOOKUP_TIMEOUT,
            look_up(services.config.load_full().dns_server, &service),
        )
        .await
        {
            Ok(Ok((addresses, valid_until))) if !addresses.is_empty() => {
                services.record(&service, addresses);
                lookup.succeed();
                has_failed = false;
                valid_until.saturating_duration_since(Instant::now())
            }
            result => {
                let (why, is_empty) = match result {
                    Ok(Err(error)) if !error.is_no_records_found() => (error.to_string(), false),
                    Ok(_) => ("it has no addresses in DNS".to_owned(), true),
                    Err(_) => (format!("no response within {LOOKUP_TIMEOUT:?}"), false),
                };
                if !has_failed {
                    warn!(
                        service.name,
                        "the workers cannot be looked up, the last ones stay: {why}"
                    );
                }
                // With cold starts, a service can be scaled to zero.
                if is_empty
                    && !services
                        .config
                        .load_full()
                        .covey
                        .cold_start_timeout
                        .is_zero()
                {
                    lookup.succeed();
                } else {
                    lookup.fail(why);
                }
                has_failed = true;
                PAUSE.0
            }
        };
        sleep(pause.clamp(PAUSE.0, PAUSE.1)).await;
    }
}

/// Returns the addresses of a service, and the time until which they are valid.
async fn look_up(
    server: Option<SocketAddr>,
    service: &Service,
) -> Result<(Addresses, Instant), NetError> {
    let resolver = resolver(server)?;
    let mut addresses = Addresses::new();
    let mut valid_until = Instant::now() + PAUSE.1;
    let mut names = vec![(service.name.clone(), service.http_port())];
    if service.discovery == Discovery::Srv {
        let records = resolver.srv_lookup(service.name.as_str()).await?;
        valid_until = valid_until.min(records.valid_until());
        let target = |data: &RData| {
            if let RData::SRV(srv) = data {
                Some((srv.target.to_utf8(), srv.port))
            } else {
                None
            }
        };
        names = records
            .answers()
            .iter()
            .filter_map(|record| target(&record.data))
            .collect();
    }
    for (name, port) in names {
        let ips = match resolver.lookup_ip(name.as_str()).await {
            // The SRV record of a deleted host must not hide the other targets.
            Err(error) if service.discovery == Discovery::Srv && error.is_no_records_found() => {
                continue;
            }
            result => result?,
        };
        valid_until = valid_until.min(ips.valid_until());
        addresses.extend(ips.iter().map(|ip| {
            (
                SocketAddr::new(ip, port),
                AddressState {
                    is_ready: true,
                    rank: None,
                },
            )
        }));
    }
    Ok((addresses, valid_until))
}

/// Returns a resolver for the given server, or for those of the system. It is new for each lookup, because the servers
/// of the system can change.
fn resolver(server: Option<SocketAddr>) -> Result<TokioResolver, NetError> {
    let mut builder = match server {
        None => Resolver::builder_tokio()?,
        Some(server) => {
            let mut connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
            connections
                .iter_mut()
                .for_each(|connection| connection.port = server.port());
            let server = NameServerConfig::new(server.ip(), true, connections.to_vec());
            let config = ResolverConfig::from_name_servers(vec![server]);
            Resolver::builder_with_config(config, TokioRuntimeProvider::default())
        }
    };
    // With both kinds of addresses, an engine would be two workers.
    builder.options_mut().ip_strategy = LookupIpStrategy::Ipv4thenIpv6;
    builder.build()
}
