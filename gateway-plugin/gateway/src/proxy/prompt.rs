//! Reads prompts without delaying other requests: long ones on a blocking thread, at most one for each core at a time.
//!
//! Not here: the reading itself ([`Covey::prompt`](covey::Covey::prompt)).

use std::sync::Arc;
use std::thread::available_parallelism;

use bytes::Bytes;
use covey::Prompt;
use covey::request::Api;
use tokio::sync::Semaphore;

use crate::app::gateway::Gateway;

/// Limit of prompts that are encoded at the same time.
#[derive(Debug)]
pub(crate) struct Encoding(Semaphore);

impl Default for Encoding {
    fn default() -> Self {
        Self(Semaphore::new(
            available_parallelism().map_or(2, usize::from),
        ))
    }
}

/// Reads the prompt of a request, if it has one.
pub(crate) async fn read(gateway: &Gateway, api: Option<Api>, body: &Bytes) -> Arc<Prompt> {
    let covey = gateway.covey();
    let prompt = if api.is_some() && covey.is_slow_to_read(body.len()) {
        let _permit = gateway.encoding().0.acquire().await;
        let (covey, body) = (Arc::clone(covey), body.clone());
        tokio::task::spawn_blocking(move || covey.prompt(api, &body)).await
    } else {
        Ok(covey.prompt(api, body))
    };
    let prompt = prompt.unwrap_or_else(|_| covey.prompt(None, b""));
    if let Some(us) = prompt.tokenize_us {
        gateway.counters().tokenize.record_us(us);
    }
    prompt
}
