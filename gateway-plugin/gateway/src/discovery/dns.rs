//! DNS service discovery: periodically resolves a service's A, AAAA or SRV records into worker addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use hickory_resolver::config::{
    ConnectionConfig, LookupIpStrategy, NameServerConfig, ResolverConfig,
};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::{Resolver, TokioResolver};
use tokio::sync::watch::{Receiver, Sender, channel};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::warn;

use super::services::Services;
use super::targets::{Target, Targets};
use crate::config::{Discovery, Service};

/// Bounds on the refresh interval, which otherwise follows the records' TTL.
const REFRESH_MIN: Duration = Duration::from_secs(1);
const REFRESH_MAX: Duration = Duration::from_secs(30);
/// Timeout for the queries about one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The most targets that are resolved at once.
const CONCURRENT_LOOKUPS_MAX: usize = 64;
/// How often the workers' health is consulted while a service has backup targets.
const BACKUP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Why a name has no addresses.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error("the name has no addresses in DNS")]
    NoRecords,
    #[error("no response within {:?}", LOOKUP_TIMEOUT)]
    Timeout,
    #[error("{0}")]
    Resolver(NetError),
}

/// A refresh that has found at least one address, or has kept one.
struct Refreshed {
    /// When the first record expires.
    valid_until: Instant,
    /// Describes a target that could not be resolved, if there is one.
    failure: Option<String>,
}

/// Keeps the service's addresses up to date until the task is aborted. After an error or an empty response, the last
/// known addresses are kept, because DNS servers have transient gaps.
pub(super) async fn watch(services: Arc<Services>, service: Service) {
    let (sender, receiver) = channel(Targets::default());
    tokio::join!(
        keep_resolving(&services, &service, &sender),
        keep_recording(&services, &service, receiver),
    );
}

async fn keep_resolving(services: &Services, service: &Service, targets: &Sender<Targets>) {
    let lookup = services.failed_lookups.start(service);
    let mut is_failing = false;

    loop {
        let server = services.config.load().dns_server;
        let refreshed = refresh(server, service, targets).await;

        // If cold starts are enabled, a service that is scaled to zero is not an incident.
        let allows_cold_start = !services.config.load().covey.cold_start_timeout.is_zero();
        let is_expected = allows_cold_start && matches!(refreshed, Err(LookupError::NoRecords));
        let (failure, valid_until) = match refreshed {
            Ok(refreshed) => (refreshed.failure, refreshed.valid_until),
            Err(error) => (Some(error.to_string()), Instant::now()),
        };

        if !is_failing && let Some(failure) = &failure {
            warn!(
                service.name,
                "DNS lookup failed, keeping the last known workers: {failure}"
            );
        }
        is_failing = failure.is_some();
        match failure {
            Some(failure) if !is_expected => lookup.fail(failure),
            Some(_) | None => lookup.succeed(),
        }

        sleep_until(valid_until.max(Instant::now() + REFRESH_MIN)).await;
    }
}

/// Records the addresses whenever the targets change, or a change of health affects which backups are needed.
async fn keep_recording(services: &Services, service: &Service, mut receiver: Receiver<Targets>) {
    loop {
        let targets = receiver.borrow_and_update().clone();
        let has_backups = targets.has_backups();
        if targets.has_addresses() {
            let unavailable = if has_backups {
                services.unavailable_addresses()
            } else {
                BTreeSet::new()
            };
            let config = services.config.load_full();
            let is_down =
                |address| unavailable.contains(&address) || !config.workers.allows(&address);
            services.record(service, targets.addresses(is_down));
        }

        tokio::select! {
            _ = receiver.changed() => {}
            () = sleep(BACKUP_CHECK_INTERVAL), if has_backups => {}
        }
    }
}

/// Resolves a service into `targets`. Each target is added as soon as it is resolved, so a slow one delays no other.
async fn refresh(
    server: Option<SocketAddr>,
    service: &Service,
    targets: &Sender<Targets>,
) -> Result<Refreshed, LookupError> {
    let resolver = resolver(server).map_err(LookupError::Resolver)?;
    let (listed, mut valid_until) = list_targets(&resolver, service).await?;

    let mut answers = stream::iter(listed)
        .map(|target| resolve_target(&resolver, target))
        .buffer_unordered(CONCURRENT_LOOKUPS_MAX);
    let mut existing = BTreeSet::new();
    let mut failure = None;
    while let Some((target, answer)) = answers.next().await {
        match answer {
            Ok((ips, expires_at)) => {
                valid_until = valid_until.min(expires_at);
                targets.send_if_modified(|targets| {
                    targets.0.insert(target.clone(), ips.clone()) != Some(ips)
                });
            }
            // An SRV record can outlive its host.
            Err(LookupError::NoRecords) => continue,
            Err(error) if service.discovery == Discovery::Dns => return Err(error),
            Err(error) => {
                valid_until = Instant::now();
                failure = Some(format!("the target {}: {error}", target.host));
            }
        }
        existing.insert(target);
    }

    if existing.is_empty() {
        return Err(LookupError::NoRecords);
    }
    targets.send_modify(|targets| targets.0.retain(|target, _| existing.contains(target)));
    Ok(Refreshed {
        valid_until,
        failure,
    })
}

/// Returns the targets of a service, and the time at which that list expires.
async fn list_targets(
    resolver: &TokioResolver,
    service: &Service,
) -> Result<(BTreeSet<Target>, Instant), LookupError> {
    let valid_until = Instant::now() + REFRESH_MAX;
    if service.discovery == Discovery::Dns {
        let target = Target {
            priority: 0,
            host: service.name.clone(),
            port: service.http_port(),
        };
        return Ok(([target].into(), valid_until));
    }

    let records = query(resolver.srv_lookup(service.name.as_str())).await?;
    let mut targets = BTreeSet::new();
    for record in records.answers() {
        // The target "." says that the service is not available.
        if let RData::SRV(srv) = &record.data
            && !srv.target.is_root()
        {
            targets.insert(Target {
                priority: srv.priority,
                host: srv.target.to_utf8(),
                port: srv.port,
            });
        }
    }
    Ok((targets, valid_until.min(records.valid_until().into())))
}

/// Returns the target together with its sorted addresses and the time at which they expire.
async fn resolve_target(
    resolver: &TokioResolver,
    target: Target,
) -> (Target, Result<(Vec<IpAddr>, Instant), LookupError>) {
    let answer = query(resolver.lookup_ip(target.host.as_str())).await;
    let addresses = answer.map(|records| {
        let mut ips: Vec<_> = records.iter().collect();
        ips.sort_unstable();
        (ips, records.valid_until().into())
    });
    (target, addresses)
}

/// Runs a lookup with a timeout, and classifies its error.
async fn query<T>(lookup: impl Future<Output = Result<T, NetError>>) -> Result<T, LookupError> {
    match timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(records)) => Ok(records),
        Ok(Err(error)) if error.is_no_records_found() => Err(LookupError::NoRecords),
        Ok(Err(error)) => Err(LookupError::Resolver(error)),
        Err(_) => Err(LookupError::Timeout),
    }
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
