//! KV events of the engines on ZMQ sockets, in vLLM's format.

mod publisher;

use std::time::Duration;

use clap::Args;

pub(super) use publisher::{Order, Orders, Publisher};

/// Attempts to find free ports with successive numbers.
const FREE_PORTS_TRIES: u32 = 32;

/// Arguments of `covey-sim worker` for KV events.
#[derive(Args, Clone, Debug)]
pub struct KvArgs {
    /// Publish KV events on this address, for example tcp://*:5557. Port 0 selects a free port, which is printed. Each
    /// further rank uses the next port
    #[arg(long, value_name = "ADDRESS")]
    pub kv_events: Option<String>,
    /// Serve replays of KV events on this address
    #[arg(long, value_name = "ADDRESS", requires = "kv_events")]
    pub replay: Option<String>,
    /// Number of batches that are kept for replays
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub replay_steps: u32,
    /// Delay of the publication in milliseconds
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=600_000))]
    pub kv_delay_ms: u32,
}

impl Default for KvArgs {
    fn default() -> Self {
        Self {
            kv_events: None,
            replay: None,
            replay_steps: 10_000,
            kv_delay_ms: 0,
        }
    }
}

impl KvArgs {
    /// Binds the sockets of all ranks. Returns no publisher without `--kv-events`.
    ///
    /// # Errors
    /// If an address cannot be bound.
    pub(super) async fn bind(
        &self,
        block_tokens: u32,
        ranks: u32,
    ) -> Result<Vec<Publisher>, String> {
        let Some(events) = &self.kv_events else {
            return Ok(Vec::new());
        };
        let selects_port = [Some(events), self.replay.as_ref()]
            .into_iter()
            .flatten()
            .any(|address| address.ends_with(":0"));
        if selects_port && ranks > 1 {
            // The port after a free one can be in use.
            for _ in 1..FREE_PORTS_TRIES {
                if let Ok(bound) = self.bind_all(events, block_tokens, ranks).await {
                    return Ok(bound);
                }
            }
        }
        self.bind_all(events, block_tokens, ranks).await
    }

    async fn bind_all(
        &self,
        events: &str,
        block_tokens: u32,
        ranks: u32,
    ) -> Result<Vec<Publisher>, String> {
        let mut bound: Vec<Publisher> = Vec::new();
        for rank in 0..ranks {
            let (events, replay) = match bound.last() {
                None => (events.to_owned(), self.replay.clone()),
                Some(last) => (
                    next_port(&last.events)?,
                    last.replay.as_deref().map(next_port).transpose()?,
                ),
            };
            let config = publisher::Config {
                rank,
                block_tokens,
                delay: Duration::from_millis(u64::from(self.kv_delay_ms)),
                replay_steps: self.replay_steps as usize,
            };
            bound.push(Publisher::bind(config, &events, replay.as_deref()).await?);
        }
        Ok(bound)
    }
}

/// Returns the address with the next port.
fn next_port(address: &str) -> Result<String, String> {
    let next = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?.checked_add(1)?)));
    next.map(|(host, port)| format!("{host}:{port}"))
        .ok_or_else(|| format!("{address} has no next port"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_uses_the_next_port() {
        assert_eq!(
            next_port("tcp://0.0.0.0:5557"),
            Ok("tcp://0.0.0.0:5558".to_owned())
        );
        assert!(next_port("tcp://0.0.0.0:65535").is_err() && next_port("ipc:///x").is_err());
    }
}
