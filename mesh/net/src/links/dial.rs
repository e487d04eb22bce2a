//! The background tasks that make outgoing connections and accept incoming ones.
//!
//! [`crate::discovery::dial_plan`] decides whom to dial and when. A *seed* is a configured `host:port` through which a gateway
//! finds its first peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use quinn::{Connecting, Endpoint, Incoming, Side};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};
use xxhash_rust::xxh3::xxh3_64;

use crate::authentication::identity::SERVER_NAME;
use crate::discovery::dial_plan::Lookup;
use crate::discovery::refusals::RefusalCause;
use crate::links::context::NetContext;
use crate::links::handshake::{ConnectError, establish};
use crate::statistics::link_failure::LinkFailure;
use crate::transport::close_code::classify_error;
use crate::transport::quic::{
    HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, HANDSHAKES_UNVALIDATED_MAX, canonical, reachable,
};

/// Bounds on how long the dialling task sleeps while the plan is unchanged.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Added to each sleep, so that the task never wakes just before an action is due.
const PAUSE_MARGIN: Duration = Duration::from_millis(1);
/// Guards against a resolver that hangs. With its default settings, glibc spends 5 s on each dead name server, and does
/// so again for each search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(90);
/// The interval between lookups of the advertised host name.
const OWN_NAME_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of addresses taken from one DNS lookup. Each gateway can have one for each IP version.
const ADDRESSES_MAX: usize = 2 * covey_mesh::limits::GATEWAYS_MAX;

/// Starts the plan's DNS lookups and dials as they become due. Never returns.
pub(crate) async fn dial_all(context: Arc<NetContext>, endpoint: Endpoint) {
    loop {
        let due = context.plan().due(context.now());
        for (index, seed) in due.seeds {
            context.spawn(resolve(Arc::clone(&context), index, seed));
        }
        for (address, first_reply_timeout) in due.dials {
            context.spawn(dial(
                Arc::clone(&context),
                endpoint.clone(),
                address,
                first_reply_timeout,
            ));
        }

        let next_due = context.plan().next_due();
        let pause = next_due
            .map_or(PAUSE_MAX, |at| at.since(context.now()) + PAUSE_MARGIN)
            .clamp(PAUSE_MIN, PAUSE_MAX);
        let _ = timeout(pause, context.plan_changed.notified()).await;
    }
}

/// Resolves the seed that has `index` in the plan, and reports its addresses to the plan.
async fn resolve(context: Arc<NetContext>, index: usize, seed: String) {
    let addresses = look_up(&context, &seed, "a seed").await;

    let platform = &*context.shared.platform;
    let own_address = &context.local.address;
    own_address.learn_route(platform, &addresses);

    let (own, others) = addresses
        .into_iter()
        .partition(|address| own_address.is_own(platform, *address));
    debug!(seed, ?own, ?others, "looked up a seed");
    context
        .plan()
        .on_resolved(index, Lookup { own, others }, context.now());
    context.plan_changed.notify_one();
}

/// Keeps the advertised address current if it is configured as a host name. Returns at once if it is not.
pub(crate) async fn resolve_own_name(context: Arc<NetContext>) {
    let own_address = &context.local.address;
    let Some(name) = &own_address.host_name else {
        return;
    };

    loop {
        let addresses = look_up(&context, name, "the name in mesh.advertise").await;
        own_address.on_host_name_resolved(&*context.shared.platform, &addresses);
        sleep(OWN_NAME_INTERVAL).await;
    }
}

/// Resolves `host:port`. A failure is logged with the name's `role`, and yields no addresses.
async fn look_up(context: &NetContext, name: &str, role: &str) -> Vec<SocketAddr> {
    let lookup = context.shared.platform.resolve(name.to_owned());
    let error = match timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(addresses)) if addresses.is_empty() => "no addresses".to_owned(),
        Ok(Ok(addresses)) => {
            return addresses
                .into_iter()
                .map(canonical)
                .take(ADDRESSES_MAX)
                .collect();
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timeout".to_owned(),
    };

    context.counters().dials_failed.add(LinkFailure::Resolve);
    // The log rate limit is keyed by address, so build a placeholder address from the name.
    let key = SocketAddr::from(([0, 0, 0, 0], xxh3_64(name.as_bytes()) as u16));
    if context.may_log(key, LinkFailure::Resolve) {
        warn!(name, error, "cannot resolve {role}; retrying");
    }
    Vec::new()
}

/// Makes one connection attempt and reports the result to the plan, which schedules any retry.
async fn dial(
    context: Arc<NetContext>,
    endpoint: Endpoint,
    address: SocketAddr,
    first_reply_timeout: Duration,
) {
    context.counters().dials.add(1);
    debug!(%address, timeout = ?first_reply_timeout, "dialling");

    let started_at = context.now();
    let (replica_id, result) =
        match try_dial(&context, &endpoint, address, first_reply_timeout).await {
            Ok(replica_id) => (Some(replica_id), Ok(())),
            Err(error) => (error.replica_id, Err(error.reason)),
        };
    let outcome = result.err().map_or("connected", LinkFailure::name);
    debug!(%address, outcome, elapsed = ?context.now().since(started_at), "dial ended");

    if let Err(failure) = result {
        context.counters().dials_failed.add(failure);

        if context.plan().reports_refusals(address, context.now()) {
            record_refusal(&context, address, failure);
            log_failure(&context, address, failure, Side::Client);
        }
    }

    context
        .plan()
        .on_dialled(address, replica_id, result, context.now());
    context.plan_changed.notify_one();
}

/// Connects to `address`, completes the TLS and mesh handshakes, and returns the peer's replica ID.
async fn try_dial(
    context: &Arc<NetContext>,
    endpoint: &Endpoint,
    address: SocketAddr,
    first_reply_timeout: Duration,
) -> Result<ReplicaId, ConnectError> {
    let config = quinn::ClientConfig::clone(&context.client.load());
    let mut connecting = endpoint
        .connect_with(
            config,
            reachable(address, context.local.address.bound),
            SERVER_NAME,
        )
        .map_err(|error| {
            debug!(%address, %error, "cannot dial the peer");
            ConnectError::unidentified(LinkFailure::Unreachable)
        })?;

    // Only a timeout matters here. Any handshake error is reported again by `finish_tls`.
    if timeout(first_reply_timeout, connecting.handshake_data())
        .await
        .is_err()
    {
        return Err(ConnectError::unidentified(LinkFailure::TimedOut));
    }

    let connection = finish_tls(connecting, Side::Client)
        .await
        .map_err(ConnectError::unidentified)?;
    establish(context, connection, Some(context.next_number())).await
}

async fn finish_tls(connecting: Connecting, side: Side) -> Result<quinn::Connection, LinkFailure> {
    let address = canonical(connecting.remote_address());
    match timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(error)) => {
            // Any host can cause an incoming failure, so those are logged only with a rate limit.
            if side.is_client() {
                debug!(%address, error = error.to_string(), "TLS handshake failed");
            }
            Err(classify_error(&error))
        }
        Err(_) => Err(LinkFailure::TimedOut),
    }
}

/// Accepts incoming connections until the endpoint closes, and limits the number of concurrent handshakes.
pub(crate) async fn accept_all(context: Arc<NetContext>, endpoint: Endpoint) {
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Some(incoming) = endpoint.accept().await {
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            context.counters().handshakes_ignored.add(1);
            incoming.ignore();
            continue;
        };

        // Under load, require address validation (a QUIC Retry), so that spoofed packets cannot use up the permits.
        let is_busy = HANDSHAKES_MAX - permits.available_permits() > HANDSHAKES_UNVALIDATED_MAX;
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

/// Handles one incoming connection attempt, and counts and logs it if it fails.
async fn accept(context: &Arc<NetContext>, incoming: Incoming) {
    let address = canonical(incoming.remote_address());
    let Err(error) = try_accept(context, incoming).await else {
        return;
    };

    context.counters().handshakes_refused.add(error.reason);
    log_failure(context, address, error.reason, Side::Server);

    if RefusalCause::from_failure(error.reason).is_some() {
        context.plan().on_incoming_refused(address, context.now());
        context.plan_changed.notify_one();
    }
}

async fn try_accept(
    context: &Arc<NetContext>,
    incoming: Incoming,
) -> Result<ReplicaId, ConnectError> {
    let connecting = incoming
        .accept()
        .map_err(|error| ConnectError::unidentified(classify_error(&error)))?;
    let connection = finish_tls(connecting, Side::Server)
        .await
        .map_err(ConnectError::unidentified)?;
    establish(context, connection, None).await
}

/// Records a failed dial for the status report if it points to a misconfiguration, such as a wrong secret.
///
/// Incoming attempts must not be recorded: any host can fail a TLS handshake, and could raise an alert that way.
fn record_refusal(context: &NetContext, address: SocketAddr, failure: LinkFailure) {
    if let Some(cause) = RefusalCause::from_failure(failure) {
        let refusals = &context.shared.refusals;
        refusals.record(address, cause, context.now());
    }
}

/// Logs a failed connection attempt, at most once a minute per address and reason. Only failures that need an
/// operator's attention are warnings.
fn log_failure(context: &NetContext, address: SocketAddr, reason: LinkFailure, side: Side) {
    // The mesh handshake logs this case in more detail.
    if reason == LinkFailure::Mismatch {
        return;
    }

    // Ignore the source port of incoming attempts, because a client could change it to evade the rate limit.
    let dialled = side.is_client();
    let source = SocketAddr::new(address.ip(), if dialled { address.port() } else { 0 });
    if !context.may_log(source, reason) {
        return;
    }

    match reason {
        LinkFailure::Secret => warn!(
            %address, dialled,
            "the peer at {address} has a different mesh secret; copy the same secret file to every gateway"
        ),
        LinkFailure::Protocol => {
            warn!(%address, dialled, "{address} is not a covey gateway, or runs an incompatible version");
        }
        LinkFailure::Unreachable => {
            warn!(%address, dialled, "the listening address cannot send to {address}; to reach other hosts, set mesh.listen to [::]:PORT")
        }
        LinkFailure::TimedOut if dialled => info!(%address, "no reply from {address}; retrying"),
        LinkFailure::TimedOut
        | LinkFailure::Duplicate
        | LinkFailure::Closed
        | LinkFailure::Resolve
        | LinkFailure::OwnAddress
        | LinkFailure::Mismatch
        | LinkFailure::AddressReused
        | LinkFailure::Overloaded
        | LinkFailure::ReplicaIdTaken => {
            debug!(%address, dialled, reason = reason.name(), "connection attempt failed")
        }
    }
}
