//! Transfers of KV blocks: a prefill worker offers the blocks of a prompt, and a decode worker receives them before it
//! generates the response.
//!
//! - vLLM (NIXL connector): the response of the prefill worker contains `kv_transfer_params`, and the decode worker
//!   gets them unchanged.
//! - SGLang: both workers get the same `bootstrap_room`, and the decode worker waits for the blocks.
//!
//! Blocks are not sent. A decode worker requests the permission to use them, and simulates their content.

use std::collections::{HashMap, HashSet};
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

/// Time for which a prefill worker keeps the blocks.
const LEASE: Duration = Duration::from_secs(30);
/// Time limit for receiving blocks. SGLang's is 300 s.
const RECEIVE_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(2);

/// Part of the requests that an SGLang worker processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// It computes prompts.
    Prefill,
    /// It generates responses, and cannot compute prompts.
    Decode,
}

/// Fields of a request that concern transfers.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct TransferFields {
    kv_transfer_params: Option<Value>,
    bootstrap_host: Option<String>,
    bootstrap_port: Option<u16>,
    bootstrap_room: Option<u64>,
}

/// The transfer of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// vLLM: the response must describe the blocks.
    Offer,
    /// vLLM: the blocks with this ID are at this address.
    Receive { address: String, id: String },
    /// SGLang: the prefill worker at this address has the room.
    Room { address: String, room: u64 },
}

impl Transfer {
    pub(super) fn of(fields: TransferFields) -> Result<Option<Self>, ApiError> {
        if let Some(room) = fields.bootstrap_room {
            let (Some(host), Some(port)) = (fields.bootstrap_host, fields.bootstrap_port) else {
                return Err(ApiError::bad(
                    "bootstrap_room",
                    "bootstrap_host and bootstrap_port are missing",
                ));
            };
            return Ok(Some(Self::Room {
                address: format!("{host}:{port}"),
                room,
            }));
        }
        let Some(params) = fields.kv_transfer_params.filter(|params| !params.is_null()) else {
            return Ok(None);
        };
        if params["do_remote_decode"] == true {
            return Ok(Some(Self::Offer));
        }
        match (
            params["remote_host"].as_str(),
            params["remote_port"].as_u64(),
            params["remote_request_id"].as_str(),
        ) {
            (Some(host), Some(port), Some(id)) if params["do_remote_prefill"] == true => {
                Ok(Some(Self::Receive {
                    address: format!("{host}:{port}"),
                    id: id.to_owned(),
                }))
            }
            _ => Err(ApiError::bad(
                "kv_transfer_params",
                "it describes no KV blocks",
            )),
        }
    }
}

/// Blocks that are offered, by ID, with the end of their lease. Blocks that are still computed have none.
type Offered = Arc<Mutex<HashMap<String, Option<Instant>>>>;

/// The transfers of a worker.
pub(super) struct Transfers {
    mode: Option<Mode>,
    own: SocketAddr,
    offered: Offered,
    rooms: Mutex<HashSet<u64>>,
    client: reqwest::Client,
}

/// Blocks that are offered when the prompt is computed. If this is dropped before, they do not exist.
pub(super) struct Offer {
    id: String,
    own: SocketAddr,
    offered: Offered,
    is_room: bool,
    is_complete: bool,
}

impl Drop for Offer {
    fn drop(&mut self) {
        if !self.is_complete {
            self.offered.lock().remove(&self.id);
        }
    }
}

impl Offer {
    /// Offers the blocks, and returns the response with their description. In SGLang, the response follows the
    /// transfer.
    pub(super) async fn complete(mut self, mut response: Value) -> Value {
        self.offered
            .lock()
            .insert(self.id.clone(), Some(Instant::now() + LEASE));
        while self.is_room && self.offered.lock().contains_key(&self.id) {
            sleep(POLL).await;
        }
        self.is_complete = true;
        response["kv_transfer_params"] = json!({
            "do_remote_prefill": true, "do_remote_decode": false, "remote_block_ids": [[0, 1]], "remote_engine_id": self.own,
            "remote_request_id": self.id, "remote_host": self.own.ip(), "remote_port": self.own.port(), "tp_size": 1,
        });
        response
    }
}

impl Transfers {
    pub(super) fn new(mode: Option<Mode>, own: SocketAddr) -> Self {
        // Fails if a provider is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .build()
            .expect("a client without TLS");
        Self {
            mode,
            own,
            offered: Offered::default(),
            rooms: Mutex::default(),
            client,
        }
    }

    /// Returns whether the worker has to receive the blocks of the prompt.
    pub(super) fn receives(&self, transfer: Option<&Transfer>) -> Result<bool, ApiError> {
        match (self.mode, transfer) {
            (Some(_), Some(Transfer::Room { .. })) => Ok(self.mode == Some(Mode::Decode)),
            (Some(_), _) => Err(ApiError::bad(
                "bootstrap_room",
                "this worker processes only a part of each request",
            )),
            (None, transfer) => Ok(matches!(transfer, Some(Transfer::Receive { .. }))),
        }
    }

    /// Receives the blocks. As in vLLM, the request fails if that is not possible.
    pub(super) async fn receive(&self, transfer: Option<&Transfer>) -> Result<(), ApiError> {
        let (address, id) = match transfer {
            Some(Transfer::Receive { address, id }) => (address, id.clone()),
            Some(Transfer::Room { address, room }) => (address, room.to_string()),
            Some(Transfer::Offer) | None => return Ok(()),
        };
        let url = format!("http://{address}/covey/transfer/{id}");
        let received = timeout(RECEIVE_MAX, self.client.get(url).send()).await;
        match received {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            _ => Err(ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                None,
                "the KV blocks cannot be received",
            )),
        }
    }

    /// Returns the offer that the request asks for.
    ///
    /// # Errors
    /// If the room was used before.
    pub(super) fn offer(&self, transfer: Option<&Transfer>) -> Result<Option<Offer>, ApiError> {
        let id = match transfer {
            Some(Transfer::Offer) => format!("{:016x}", rand_id(&self.offered)),
            Some(Transfer::Room { room, .. }) if self.mode == Some(Mode::Prefill) => {
                if !self.rooms.lock().insert(*room) {
                    let message = "the room was used before";
                    return Err(ApiError::new(
                        StatusCode::INTERNAL_SERVER_ERROR,
                        Some("bootstrap_room"),
                        message,
                    ));
                }
                room.to_string()
            }
            Some(Transfer::Room { .. } | Transfer::Receive { .. }) | None => return Ok(None),
        };
        self.offered.lock().insert(id.clone(), None);
        let is_room = self.mode.is_some();
        Ok(Some(Offer {
            id,
            own: self.own,
            offered: Arc::clone(&self.offered),
            is_room,
            is_complete: false,
        }))
    }

    /// Waits until the blocks are computed, and removes them.
    pub(super) async fn take(&self, id: &str) -> Result<(), ApiError> {
        let start = Instant::now();
        let missing = || ApiError::new(StatusCode::NOT_FOUND, None, "there are no such KV blocks");
        loop {
            {
                let mut offered = self.offered.lock();
                match offered.get(id) {
                    Some(Some(until)) => {
                        let is_valid = Instant::now() < *until;
                        offered.remove(id);
                        return if is_valid { Ok(()) } else { Err(missing()) };
                    }
                    Some(None) => {}
                    // In SGLang, the decode worker can be first.
                    None if self.mode.is_some() && start.elapsed() < RECEIVE_MAX => {}
                    None => return Err(missing()),
                }
            }
            sleep(POLL).await;
        }
    }
}

fn rand_id(offered: &Offered) -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(offered.lock().len())
}
