//! The gRPC service `kv_indexer.v1.KVIndexer` for SGLang's router: returns the workers that have a prefix of a prompt.
//!
//! The router computes the hashes of the prompt as SGLang's engines do, and selects the worker itself. Of the service's
//! methods, it calls only `MatchExternalKvPrefix`. The coverage comes from the events of the engines and from the mesh,
//! so no method changes it.
//!
//! A call names no model, so all pools are searched. The router ignores the addresses that are not
//! among its candidates.
//!
//! If the state is not complete or a limit is reached, the status is UNAVAILABLE: the router then selects a worker by
//! load. Any other error would be returned to its client.

mod upload;

use std::cmp::Reverse;
use std::collections::HashSet;
use std::future::{Ready, ready};
use std::sync::Arc;

use axum::http::{Request, Response};
use covey::{Client, Covey, RoutingMode};
use covey_crdt::hash::BlockHash;
use covey_crdt::keyspace::Keyspace;
use covey_router::fleet::{ModelCard, Models, Pool};
use http_body_util::Full;
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

use self::upload::MESSAGE_BYTES_MAX;
use crate::config::SharedConfig;
use crate::http::budgets::Budgets;
use crate::http::grpc::{GrpcServer, SMALL_WINDOW_BYTES};

const SERVICE: &str = "kv_indexer.v1.KVIndexer";

/// Hashes of a prompt.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PrefixRequest {
    /// Hashes of its blocks, from the first one.
    #[prost(sfixed64, repeated, tag = "1")]
    pub hashes: Vec<i64>,
    /// Number of blocks that are compared; 0 for all.
    #[prost(uint32, tag = "2")]
    pub max_blocks: u32,
}

/// A worker that has a prefix of a prompt.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PrefixMatch {
    /// URL of the worker. The router must have the same text.
    #[prost(string, tag = "1")]
    pub worker_address: String,
    /// Number of blocks that it has, without a gap.
    #[prost(uint32, tag = "2")]
    pub matched_prefix_blocks: u32,
    /// ID of the worker, for logs.
    #[prost(string, tag = "3")]
    pub worker_id: String,
}

/// The workers that have a prefix of a prompt.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PrefixResponse {
    /// The workers, the longest match first.
    #[prost(message, repeated, tag = "1")]
    pub matches: Vec<PrefixMatch>,
    /// The longest match.
    #[prost(uint32, tag = "2")]
    pub best_prefix_blocks: u32,
    /// Number of blocks that were compared.
    #[prost(uint32, tag = "3")]
    pub blocks_read: u32,
}

/// Returns the server for routers.
pub(crate) fn server(
    config: SharedConfig,
    covey: Arc<Covey>,
    budgets: Arc<Budgets>,
) -> Arc<GrpcServer> {
    Arc::new(GrpcServer {
        config,
        window_bytes: SMALL_WINDOW_BYTES,
        has_requests: true,
        handler: Box::new(move |request| {
            Box::pin(call(Arc::clone(&covey), Arc::clone(&budgets), request))
        }),
    })
}

async fn call(
    covey: Arc<Covey>,
    budgets: Arc<Budgets>,
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path();
    match path.strip_prefix('/').and_then(|path| path.split_once('/')) {
        Some((SERVICE, "MatchExternalKvPrefix")) => match_prefix(covey, &budgets, request)
            .await
            .unwrap_or_else(Status::into_http),
        Some((SERVICE, method)) => {
            let reason = "the coverage comes from the KV events of the engines, so only MatchExternalKvPrefix exists";
            Status::unimplemented(format!("{method:.200} is not supported: {reason}")).into_http()
        }
        Some(_) | None => {
            Status::unimplemented(format!("the indexer has no method {path:.200}")).into_http()
        }
    }
}

async fn match_prefix(
    covey: Arc<Covey>,
    budgets: &Budgets,
    request: Request<Incoming>,
) -> Result<Response<Body>, Status> {
    let client = Client::ANONYMOUS.id;
    let in_flight = budgets.requests.take_one(client);
    let _in_flight = in_flight.ok_or_else(|| Status::unavailable("limits.requests is reached"))?;
    let (head, body) = request.into_parts();
    let body = upload::receive(body, budgets.memory.share(client)).await?;
    let grpc = Grpc::new(ProstCodec::<PrefixResponse, PrefixRequest>::default());
    let mut grpc = grpc.max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(grpc
        .unary(Match(covey), Request::from_parts(head, Full::new(body)))
        .await)
}

struct Match(Arc<Covey>);

impl UnaryService<PrefixRequest> for Match {
    type Response = PrefixResponse;
    type Future = Ready<Result<tonic::Response<PrefixResponse>, Status>>;

    fn call(&mut self, request: tonic::Request<PrefixRequest>) -> Self::Future {
        ready(find(&self.0, &request.into_inner()).map(tonic::Response::new))
    }
}

fn find(covey: &Covey, request: &PrefixRequest) -> Result<PrefixResponse, Status> {
    let hashes = match request.max_blocks {
        0 => &request.hashes[..],
        max => &request.hashes[..request.hashes.len().min(max as usize)],
    };
    let chain: Vec<_> = hashes
        .iter()
        .map(|hash| BlockHash(hash.cast_unsigned()))
        .collect();
    let (router, roster) = (covey.router(), covey.router().roster());
    let mut holders = Vec::new();
    // Before the first event of an engine, no worker has a block.
    for keyspace in keyspaces(roster.models()) {
        let found = router
            .link()
            .holders(keyspace, &chain)
            .filter(|_| covey.has_joined());
        holders.extend(found.ok_or_else(|| Status::unavailable("the replica is not complete"))?);
    }
    holders.sort_by_key(|(_, blocks)| Reverse(*blocks));
    let (mut matches, mut addresses) = (Vec::new(), HashSet::new());
    for (id, blocks) in holders {
        let Some(worker) = router
            .worker(&id)
            .filter(|worker| roster.is_listed(worker.no()))
        else {
            continue;
        };
        let url = worker.spec().url.clone();
        // All data-parallel ranks have the same address, and the deepest one is first.
        if addresses.insert(url.clone()) {
            matches.push(PrefixMatch {
                worker_address: url,
                matched_prefix_blocks: blocks,
                worker_id: id.to_string(),
            });
        }
    }
    let best = matches
        .first()
        .map_or(0, |best: &PrefixMatch| best.matched_prefix_blocks);
    let read = u32::try_from(chain.len())
        .unwrap_or(u32::MAX)
        .min(best.saturating_add(1));
    Ok(PrefixResponse {
        matches,
        best_prefix_blocks: best,
        blocks_read: read,
    })
}

/// Returns the keyspaces of the pools whose routing mode is on. Without matches, the router selects
/// a worker by load.
fn keyspaces(models: &Models) -> impl Iterator<Item = &Arc<Keyspace>> {
    let is_on = |pool: &&Arc<Pool>| {
        let model = models.find(Some(&ModelCard::base(pool.name()).id()));
        model.is_none_or(|model| model.routing_mode() == RoutingMode::On)
    };
    models
        .pools()
        .filter(is_on)
        .filter_map(|pool| pool.token_keyspace())
}
