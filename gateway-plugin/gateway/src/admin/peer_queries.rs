//! The questions that gateways ask each other over the mesh (scatter-gather), and the task that answers them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use covey::WorkerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::handover::Handover;
use crate::gateway::Gateway;
use crate::telemetry::decisions::Order;

/// The maximum number of requests that the dashboard lists, across all gateways.
pub(super) const REQUESTS_MAX: usize = 50;
/// Peers are asked for a handover this many times, with pauses that double. Links to them come up one after another.
const ROUNDS: u32 = 8;
const FIRST_PAUSE: Duration = Duration::from_millis(125);

/// A query from one gateway to another. Queries and responses are JSON, so that later versions can add fields.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerQuery {
    /// Asks for the decisions with this request ID.
    Request(String),
    /// Asks for the queued request with this ID.
    Queued(String),
    /// Asks for the results of the requests with this ID. Release 0.1.0 gives no answer.
    Results(String),
    /// Asks for the first requests in this order.
    List(Order),
    /// Asks for a [`Handover`].
    Handover,
    /// Asks for the name of the gateway, if its configuration or service discovery lists the worker with this name.
    Configured(String),
    /// Asks for the name of the gateway, if it can keep a disabled worker out. Release 0.1.0 gives no answer.
    HonorsMaintenance,
    /// Asks for the name of the gateway, if its allowed networks exclude a worker that is being added.
    Refuses {
        /// `[ID=]URL`.
        worker: String,
        zone: Option<String>,
    },
}

/// Runs a query locally and on every connected peer. Returns the combined results, and the names of the peers that sent no
/// usable response.
pub(super) async fn query_all_gateways<T: DeserializeOwned>(
    gateway: &Arc<Gateway>,
    query: PeerQuery,
) -> (Vec<T>, Vec<String>) {
    let answers = ask(gateway, query).await;
    (answers.results, answers.unresponsive_peers)
}

/// Like [`query_all_gateways`], but also names the peers that should be running and are not connected.
pub(super) async fn search_all_gateways<T: DeserializeOwned>(
    gateway: &Arc<Gateway>,
    query: PeerQuery,
) -> (Vec<T>, Vec<String>) {
    let (answers, status) = tokio::join!(ask(gateway, query), gateway.status());

    let expected = status.peers.iter().filter(|peer| peer.is_expected());
    let missing: BTreeSet<String> = expected
        .map(|peer| peer.name.clone())
        .filter(|name| !answers.responsive_peers.contains(name))
        .chain(answers.unresponsive_peers.iter().cloned())
        .collect();
    (answers.results, missing.into_iter().collect())
}

/// The combined responses of this gateway and its connected peers.
struct Answers<T> {
    results: Vec<T>,
    responsive_peers: Vec<String>,
    unresponsive_peers: Vec<String>,
}

async fn ask<T: DeserializeOwned>(gateway: &Arc<Gateway>, query: PeerQuery) -> Answers<T> {
    let query = serde_json::to_vec(&query).expect("plain data should serialize to JSON");
    let (local, peers) = tokio::join!(run_query(gateway, &query), gateway.mesh().ask_peers(&query));

    let mut answers = Answers {
        results: serde_json::from_slice(&local).unwrap_or_default(),
        responsive_peers: Vec::new(),
        unresponsive_peers: Vec::new(),
    };
    for (peer, response) in peers {
        if let Some(items) = response.and_then(|json| serde_json::from_slice::<Vec<T>>(&json).ok())
        {
            answers.results.extend(items);
            answers.responsive_peers.push(peer.to_string());
        } else {
            answers.unresponsive_peers.push(peer.to_string());
        }
    }
    answers
}

/// Responds to queries from peers, one at a time, until the task is aborted.
pub(crate) async fn serve_peer_queries(gateway: Arc<Gateway>) {
    loop {
        let request = gateway.mesh().question().await;
        let response = run_query(&gateway, &request.bytes).await;
        request.respond(&response);
    }
}

/// Runs an encoded [`PeerQuery`] against this gateway and returns a JSON array. Returns no bytes if the query
/// cannot be parsed, for example because it comes from a newer version.
async fn run_query(gateway: &Arc<Gateway>, query: &[u8]) -> Vec<u8> {
    let gateway = Arc::clone(gateway);
    let query = serde_json::from_slice(query);

    // A query may scan all stored decisions, which must not block a request thread.
    let scan = spawn_blocking(move || {
        let decisions = gateway.decisions();
        let name = gateway.router().config().mesh.name.to_string();

        match query? {
            PeerQuery::List(order) => {
                serde_json::to_vec(&decisions.rows(&name, order, REQUESTS_MAX))
            }
            PeerQuery::Queued(id) => {
                serde_json::to_vec(decisions.find_queued(&name, &id).as_slice())
            }
            PeerQuery::Results(id) => serde_json::to_vec(&decisions.results_for(&name, &id)),
            PeerQuery::Handover => Handover::encode(&gateway),
            PeerQuery::Configured(worker) => {
                let config = gateway.config();
                let mut ids = config.covey.workers.iter().map(|spec| &spec.id);
                let is_configured = ids.any(|id| has_name(id, &worker));
                serde_json::to_vec(is_configured.then_some(name).as_slice())
            }
            PeerQuery::HonorsMaintenance => serde_json::to_vec(&[name]),
            PeerQuery::Refuses { worker, zone } => {
                let spec = gateway.config().workers.added(&worker, zone.as_deref());
                let refuses = spec.is_ok_and(|spec| gateway.covey().refuses(&spec));
                serde_json::to_vec(refuses.then_some(name).as_slice())
            }
            PeerQuery::Request(id) => {
                let mut found = decisions.for_request(&id);
                for decision in &mut found {
                    decision.gateway = Some(name.clone());
                }
                serde_json::to_vec(&found)
            }
        }
    });

    scan.await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Returns whether an operator means this worker by `name`. A name without a data-parallel rank matches all ranks.
pub(super) fn has_name(id: &WorkerId, name: &str) -> bool {
    id.name() == name || id.to_string() == name
}

/// Fetches the peers' handovers, and returns once every known peer has answered or half a minute has passed.
pub(crate) async fn fetch_handovers(gateway: Arc<Gateway>) {
    for round in 0..ROUNDS {
        sleep(FIRST_PAUSE * (1 << round)).await;

        let (handovers, _) = query_all_gateways::<Handover>(&gateway, PeerQuery::Handover).await;
        // The first handover is this gateway's own.
        let answered = handovers.len().saturating_sub(1);
        for handover in handovers.into_iter().skip(1) {
            handover.apply(&gateway);
        }

        let status = gateway.status().await;
        let peers = status
            .peers
            .iter()
            .filter(|peer| peer.is_expected())
            .count();
        if answered >= peers.max(1) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn queries_have_the_released_format() {
        let id = || "a".to_owned();
        for (query, released) in [
            (PeerQuery::Request(id()), json!({"Request": "a"})),
            (PeerQuery::Queued(id()), json!({"Queued": "a"})),
            (PeerQuery::List(Order::Recent), json!({"List": "recent"})),
            (PeerQuery::List(Order::Slow), json!({"List": "slow"})),
            (PeerQuery::List(Order::Failed), json!({"List": "failed"})),
            (PeerQuery::Handover, json!("Handover")),
            (PeerQuery::Configured(id()), json!({"Configured": "a"})),
        ] {
            assert_eq!(json!(query), released);
        }
    }

    /// The other responses are also the output of `covey explain --json` and of the admin API.
    #[test]
    fn a_handover_has_the_released_format() {
        let failures = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0];
        let tally = json!({"seconds": 9.0, "completed": 10.0, "failures": failures});
        let released: Value = json!({
            "clients": [[1, {"at_ms": 2, "pool": "m", "tenant": "team"}]],
            "baselines": [[["m", "team"], {"mix": tally, "rates": tally, "peak_per_s": 11.0}]],
        });

        let handover = Handover::deserialize(&released).expect("a released handover");
        assert_eq!(json!(handover), released);
    }
}
