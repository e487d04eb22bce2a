//! Tasks that resolve names, dial addresses and accept connections, and log lines for their failures.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use quinn::{Connecting, Endpoint, Incoming};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use crate::context::NetContext;
use crate::handshake::{Failed, establish};
use crate::identity::SERVER_NAME;
use crate::metrics::LinkFailure;
use crate::refusals::RefusalCause;
use crate::transport::{
    HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, HANDSHAKES_UNPROVEN_MAX, canonical, failure, reachable,
};

/// Shortest and longest time between two looks at a plan that does not change.
const PLAN_MS_MIN: u64 = 50;
const PLAN_MS_MAX: u64 = 10_000;
/// Addresses used from one name.
const ADDRESSES_MAX: usize = covey_mesh::limits::GATEWAYS_MAX;

/// Carries out the dialling plan. Never returns.
pub(crate) async fn dial_all(context: Arc<NetContext>, endpoint: Endpoint) {
    loop {
        let due = context.plan().due(context.now());
        for (index, seed) in due.seeds {
            context.spawn(resolve(Arc::clone(&context), index, seed));
        }
        for (address, first_reply) in due.dials {
            context.spawn(dial(
                Arc::clone(&context),
                endpoint.clone(),
                address,
                first_reply,
            ));
        }
        let next_ms = context
            .plan()
            .next_due()
            .map_or(PLAN_MS_MAX, |at| at.since_ms(context.now()) + 1);
        let pause = Duration::from_millis(next_ms.clamp(PLAN_MS_MIN, PLAN_MS_MAX));
        let _ = timeout(pause, context.plan_changed.notified()).await;
    }
}

async fn resolve(context: Arc<NetContext>, index: usize, seed: String) {
    let resolved = timeout(
        HANDSHAKE_TIMEOUT,
        context.shared.platform.resolve(seed.clone()),
    )
    .await;
    let (addresses, error) = match resolved {
        Ok(Ok(addresses)) => (
            addresses
                .into_iter()
                .map(canonical)
                .take(ADDRESSES_MAX)
                .collect(),
            None,
        ),
        Ok(Err(error)) => (Vec::new(), Some(error.to_string())),
        Err(_) => (Vec::new(), Some("timeout".to_owned())),
    };
    if addresses.is_empty() {
        context.counters().dials_failed.add(LinkFailure::Resolve);
        // A name has no address. The index of the seed replaces it as the key for limiting log lines.
        let key = SocketAddr::from(([0, 0, 0, 0], u16::try_from(index).unwrap_or(u16::MAX)));
        if context.may_log(key, LinkFailure::Resolve) {
            warn!(
                seed,
                error = error.as_deref().unwrap_or("no addresses"),
                "cannot resolve a seed; retrying"
            );
        }
    }
    context.plan().on_resolved(index, &addresses, context.now());
    context.plan_changed.notify_one();
}

async fn dial(
    context: Arc<NetContext>,
    endpoint: Endpoint,
    address: SocketAddr,
    first_reply: Duration,
) {
    context.counters().dials.add(1);
    let (replica_id, result) = match try_dial(&context, &endpoint, address, first_reply).await {
        Ok(replica_id) => (Some(replica_id), Ok(())),
        Err(failed) => (failed.replica_id, Err(failed.why)),
    };
    if let Err(why) = result {
        context.counters().dials_failed.add(why);
        record_refusal(&context, address, why);
        log_failure(&context, address, why, true);
    }
    if context
        .plan()
        .on_dialled(address, replica_id, result, context.now())
    {
        info!(%address, "a seed is this gateway's own address; ignoring it");
    }
    context.plan_changed.notify_one();
}

async fn try_dial(
    context: &Arc<NetContext>,
    endpoint: &Endpoint,
    address: SocketAddr,
    first_reply: Duration,
) -> Result<ReplicaId, Failed> {
    let unidentified = |why| Failed {
        why,
        replica_id: None,
    };
    let config = quinn::ClientConfig::clone(&context.client.load());
    let mut connecting = endpoint
        .connect_with(config, reachable(address, context.local.bound), SERVER_NAME)
        .map_err(|error| {
            debug!(%address, %error, "cannot dial");
            unidentified(LinkFailure::Unreachable)
        })?;
    // Waits for the first reply. An error is reported by the handshake as well.
    if timeout(first_reply, connecting.handshake_data())
        .await
        .is_err()
    {
        return Err(unidentified(LinkFailure::TimedOut));
    }
    let connection = finish_tls(connecting).await.map_err(unidentified)?;
    establish(context, connection, Some(context.next_number())).await
}

async fn finish_tls(connecting: Connecting) -> Result<quinn::Connection, LinkFailure> {
    match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(error)) => Err(failure(&error)),
        Err(_) => Err(LinkFailure::TimedOut),
    }
}

/// Accepts connections of peers with a certificate of the mesh, until the endpoint closes.
pub(crate) async fn accept_all(context: Arc<NetContext>, endpoint: Endpoint) {
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = endpoint.accept().await {
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            context.counters().handshakes_ignored.add(1);
            incoming.ignore();
            continue;
        };
        let is_busy = HANDSHAKES_MAX - permits.available_permits() > HANDSHAKES_UNPROVEN_MAX;
        if is_busy && !incoming.remote_address_validated() && incoming.may_retry() {
            let _ = incoming.retry();
            continue;
        }
        let acceptor = Arc::clone(&context);
        context.spawn(async move {
            accept(&acceptor, incoming).await;
            drop(permit);
        });
    }
}

async fn accept(context: &Arc<NetContext>, incoming: Incoming) {
    let address = canonical(incoming.remote_address());
    let accepted = match incoming.accept() {
        Ok(connecting) => match finish_tls(connecting).await {
            Ok(connection) => establish(context, connection, None).await,
            Err(why) => Err(Failed {
                why,
                replica_id: None,
            }),
        },
        Err(error) => Err(Failed {
            why: failure(&error),
            replica_id: None,
        }),
    };
    if let Err(failed) = accepted {
        context.counters().handshakes_refused.add(failed.why);
        record_refusal(context, address, failed.why);
        log_failure(context, address, failed.why, false);
    }
}

/// Records a failed connection attempt if it is a refusal.
fn record_refusal(context: &NetContext, address: SocketAddr, why: LinkFailure) {
    if let Some(cause) = RefusalCause::of(why) {
        let refusals = &context.shared.refusals;
        refusals.record(address, cause, context.now());
    }
}

/// Logs a failed connection attempt, at most once per minute, address and reason. Expected failures are not warnings.
fn log_failure(context: &NetContext, address: SocketAddr, why: LinkFailure, dialled: bool) {
    // A stranger can use another port for each attempt.
    let source = SocketAddr::new(address.ip(), if dialled { address.port() } else { 0 });
    if matches!(why, LinkFailure::OwnAddress | LinkFailure::Mismatch)
        || !context.may_log(source, why)
    {
        return;
    }
    match why {
        LinkFailure::Secret => warn!(
            %address, dialled,
            "the peer at {address} has another mesh secret; use the same secret file on every gateway, or list its secret in the accepted ones during a rotation"
        ),
        LinkFailure::Clock => warn!(
            %address, dialled,
            "a certificate is expired or not valid yet: the clock of {address} or of this host is wrong; \
             check NTP on both (certificates tolerate one hour behind and one day ahead)"
        ),
        LinkFailure::Protocol => {
            warn!(%address, dialled, "{address} is not a covey gateway, or an incompatible version");
        }
        LinkFailure::Unreachable => {
            warn!(%address, dialled, "the listening address cannot send to {address}")
        }
        LinkFailure::TimedOut if dialled => info!(%address, "no reply from {address}; retrying"),
        LinkFailure::TimedOut
        | LinkFailure::Duplicate
        | LinkFailure::Closed
        | LinkFailure::Resolve
        | LinkFailure::OwnAddress
        | LinkFailure::Mismatch
        | LinkFailure::Overloaded
        | LinkFailure::ReplicaIdTaken => {
            debug!(%address, dialled, why = why.name(), "connection attempt failed")
        }
    }
}
