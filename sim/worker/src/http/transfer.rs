//! Simulated KV transfers for prefill/decode (P/D) disaggregation. A prefill worker *offers* a prompt's KV blocks, and
//! a decode worker *claims* them before it generates the response.
//!
//! Two protocols are supported:
//!
//! - vLLM's NIXL connector. The prefill response contains `kv_transfer_params`, which the gateway passes on to the
//!   decode worker.
//! - SGLang. Both workers get the request with the same transfer ID, which SGLang calls a *room* (`bootstrap_room`).
//!   The decode worker waits until the blocks are ready.
//!
//! No block data is sent. After a successful claim, the decode worker simply treats the prompt as computed.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use clap::ValueEnum;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::error::ApiError;

/// How long computed blocks can be claimed.
const OFFER_TTL: Duration = Duration::from_secs(30);
/// How long a decode worker waits for blocks. SGLang itself waits 300 s.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An SGLang worker's role in P/D disaggregation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Compute prompts for a decode worker.
    Prefill,
    /// Generate responses from prompts that a prefill worker computed.
    Decode,
}

/// The request fields that control KV transfers.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct TransferFields {
    kv_transfer_params: Option<Value>,
    bootstrap_host: Option<String>,
    bootstrap_port: Option<u16>,
    bootstrap_room: Option<u64>,
}

/// The KV transfer that a request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// vLLM prefill: offer the blocks, and describe them in the response.
    Offer,
    /// vLLM decode: claim the offer `id` from the prefill worker at `address`.
    Receive { address: String, id: String },
    /// SGLang, either role: the prefill worker at `address` offers the blocks under the ID `room`.
    Room { address: String, room: u64 },
}

impl Transfer {
    /// Interprets a request's transfer fields. Returns `None` for an ordinary request, and status 400 if the fields are
    /// incomplete.
    pub(super) fn from_fields(fields: TransferFields) -> Result<Option<Self>, ApiError> {
        if let Some(room) = fields.bootstrap_room {
            let (Some(host), Some(port)) = (fields.bootstrap_host, fields.bootstrap_port) else {
                let message = "bootstrap_host and bootstrap_port are missing";
                return Err(ApiError::bad_request("bootstrap_room", message));
            };
            let address = format!("{host}:{port}");
            return Ok(Some(Self::Room { address, room }));
        }

        match fields.kv_transfer_params {
            None | Some(Value::Null) => Ok(None),
            Some(params) => Self::from_vllm_params(&params).map(Some),
        }
    }

    /// Interprets vLLM's `kv_transfer_params`. Its flags say which phase runs on the *other* worker.
    fn from_vllm_params(params: &Value) -> Result<Self, ApiError> {
        if params["do_remote_decode"] == true {
            return Ok(Self::Offer);
        }

        if params["do_remote_prefill"] == true
            && let Some(host) = params["remote_host"].as_str()
            && let Some(port) = params["remote_port"].as_u64()
            && let Some(id) = params["remote_request_id"].as_str()
        {
            return Ok(Self::Receive {
                address: format!("{host}:{port}"),
                id: id.to_owned(),
            });
        }

        let message = "kv_transfer_params does not identify any KV blocks";
        Err(ApiError::bad_request("kv_transfer_params", message))
    }
}

/// Unclaimed offers, by ID.
type Offers = Arc<Mutex<HashMap<String, OfferState>>>;

#[derive(Clone, Copy)]
enum OfferState {
    Prefilling,
    Ready { expires: Instant },
}

/// A worker's side of all KV transfers.
pub(super) struct Transfers {
    /// The SGLang role, or `None` for a vLLM-like worker that can take either role.
    mode: Option<Mode>,
    local_address: SocketAddr,
    offers: Offers,
    used_rooms: Mutex<HashSet<u64>>,
    client: reqwest::Client,
}

impl Transfers {
    /// Creates the state for a worker whose HTTP server listens on `local_address`.
    pub(super) fn new(mode: Option<Mode>, local_address: SocketAddr) -> Self {
        // reqwest needs a crypto provider even for plain HTTP. An error means that one is already installed.
        #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .build()
            .expect("building an HTTP client without TLS should succeed");

        Self {
            mode,
            local_address,
            offers: Offers::default(),
            used_rooms: Mutex::default(),
            client,
        }
    }

    /// Returns whether this worker has to receive the prompt's blocks. An SGLang worker rejects requests without a
    /// room, because it cannot serve them alone.
    pub(super) fn must_receive(&self, transfer: Option<&Transfer>) -> Result<bool, ApiError> {
        let Some(mode) = self.mode else {
            return Ok(matches!(transfer, Some(Transfer::Receive { .. })));
        };

        if !matches!(transfer, Some(Transfer::Room { .. })) {
            let message = "this worker only serves disaggregated requests";
            return Err(ApiError::bad_request("bootstrap_room", message));
        }
        Ok(mode == Mode::Decode)
    }

    /// Claims the blocks from the prefill worker. As in vLLM, a failed transfer fails the request.
    pub(super) async fn receive(&self, transfer: Option<&Transfer>) -> Result<(), ApiError> {
        let (address, id) = match transfer {
            Some(Transfer::Receive { address, id }) => (address, id.clone()),
            Some(Transfer::Room { address, room }) => (address, room.to_string()),
            Some(Transfer::Offer) | None => return Ok(()),
        };

        let url = format!("http://{address}/covey/transfer/{id}");
        match timeout(RECEIVE_TIMEOUT, self.client.get(url).send()).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            _ => Err(ApiError::internal("cannot receive the KV blocks")),
        }
    }

    /// Registers an offer if this worker is the prefill side of `transfer`. Fails if the request reuses a room.
    pub(super) fn offer(&self, transfer: Option<&Transfer>) -> Result<Option<Offer>, ApiError> {
        let id = match transfer {
            Some(Transfer::Offer) => random_id(),
            Some(Transfer::Room { room, .. }) if self.mode == Some(Mode::Prefill) => {
                let is_new = self.used_rooms.lock().insert(*room);
                if !is_new {
                    return Err(ApiError::new(
                        StatusCode::INTERNAL_SERVER_ERROR,
                        Some("bootstrap_room"),
                        "this bootstrap_room was already used",
                    ));
                }
                room.to_string()
            }
            Some(Transfer::Room { .. } | Transfer::Receive { .. }) | None => return Ok(None),
        };

        self.offers
            .lock()
            .insert(id.clone(), OfferState::Prefilling);
        Ok(Some(Offer {
            id,
            local_address: self.local_address,
            offers: Arc::clone(&self.offers),
            waits_for_claim: self.mode.is_some(),
            is_complete: false,
        }))
    }

    /// Serves a decode worker's claim: waits until the blocks are ready, then removes the offer. Fails with status 404
    /// if the offer is unknown or expired.
    pub(super) async fn claim(&self, id: &str) -> Result<(), ApiError> {
        let start = Instant::now();

        loop {
            {
                let mut offers = self.offers.lock();
                match offers.get(id).copied() {
                    Some(OfferState::Ready { expires }) => {
                        offers.remove(id);
                        if Instant::now() >= expires {
                            return Err(blocks_not_found());
                        }
                        return Ok(());
                    }
                    Some(OfferState::Prefilling) => {}
                    // With SGLang, the claim can arrive before the prefill request does.
                    None if self.mode.is_some() && start.elapsed() < RECEIVE_TIMEOUT => {}
                    None => return Err(blocks_not_found()),
                }
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

/// An offer whose prefill request is still in progress. Dropping it before completion withdraws the offer.
pub(super) struct Offer {
    id: String,
    local_address: SocketAddr,
    offers: Offers,
    /// Whether to hold back the prefill response until the blocks are claimed, as SGLang does.
    waits_for_claim: bool,
    is_complete: bool,
}

impl Offer {
    /// Marks the blocks as ready, and adds the `kv_transfer_params` for claiming them to the prefill `response`.
    pub(super) async fn complete(mut self, mut response: Value) -> Value {
        let expires = Instant::now() + OFFER_TTL;
        self.offers
            .lock()
            .insert(self.id.clone(), OfferState::Ready { expires });

        while self.waits_for_claim && self.offers.lock().contains_key(&self.id) {
            sleep(POLL_INTERVAL).await;
        }
        self.is_complete = true;

        response["kv_transfer_params"] = json!({
            "do_remote_prefill": true,
            "do_remote_decode": false,
            "remote_block_ids": [[0, 1]],
            "remote_engine_id": self.local_address,
            "remote_request_id": self.id,
            "remote_host": self.local_address.ip(),
            "remote_port": self.local_address.port(),
            "tp_size": 1,
        });
        response
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        if !self.is_complete {
            self.offers.lock().remove(&self.id);
        }
    }
}

fn blocks_not_found() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, None, "the KV blocks were not found")
}

/// Returns a random offer ID. Every `RandomState` has different keys, so hashing a constant is enough.
fn random_id() -> String {
    format!("{:016x}", RandomState::new().hash_one(0))
}
