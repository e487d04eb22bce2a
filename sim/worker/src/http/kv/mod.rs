//! Command-line options and socket setup for publishing KV events over ZeroMQ.
//!
//! As in vLLM, each data-parallel rank has separate sockets, and the ranks use consecutive ports.

mod publisher;

use std::time::Duration;

use clap::Args;

pub(super) use publisher::{Command, Commands, Publisher};

/// How many times to search for a range of consecutive free ports.
const BIND_ATTEMPTS_MAX: u32 = 32;

/// Arguments of `covey-sim worker` for KV events.
#[derive(Args, Clone, Debug)]
pub struct KvArgs {
    /// Publish KV events on this address, for example tcp://*:5557. Port 0 picks a free port and prints it.
    /// Data-parallel ranks use consecutive ports
    #[arg(long, value_name = "ADDRESS")]
    pub kv_events: Option<String>,
    /// Replay missed KV events on this address
    #[arg(long, value_name = "ADDRESS", requires = "kv_events")]
    pub replay: Option<String>,
    /// Replay buffer size, in event batches
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub replay_steps: u32,
    /// Delay each KV event batch by this many milliseconds
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=600_000))]
    pub kv_delay_ms: u32,
}

/// Why the KV event sockets could not be bound. The operator has to choose another address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address is invalid or in use.
    #[error("cannot bind {address}: {cause}")]
    Socket {
        /// The requested address.
        address: String,
        /// ZeroMQ's error.
        cause: zeromq::ZmqError,
    },
    /// The address has no port, or the next rank's port would be out of range.
    #[error("cannot derive the next rank's port from {0}")]
    NoNextPort(String),
}

impl KvArgs {
    /// Binds one publisher per rank. Returns an empty list if KV events are disabled.
    pub(super) async fn bind(
        &self,
        block_tokens: u32,
        ranks: u32,
    ) -> Result<Vec<Publisher>, BindError> {
        let Some(events) = &self.kv_events else {
            return Ok(Vec::new());
        };

        // With port 0, rank 0 gets a free port, but the ports after it may be taken. Retrying picks a different range.
        let replay = self.replay.as_deref().unwrap_or_default();
        let picks_free_port = events.ends_with(":0") || replay.ends_with(":0");
        if picks_free_port && ranks > 1 {
            for _ in 1..BIND_ATTEMPTS_MAX {
                if let Ok(publishers) = self.bind_consecutive(events, block_tokens, ranks).await {
                    return Ok(publishers);
                }
            }
        }

        self.bind_consecutive(events, block_tokens, ranks).await
    }

    /// Binds rank 0 to the configured addresses, and each later rank to the ports after its predecessor's.
    async fn bind_consecutive(
        &self,
        events: &str,
        block_tokens: u32,
        ranks: u32,
    ) -> Result<Vec<Publisher>, BindError> {
        let mut events = events.to_owned();
        let mut replay = self.replay.clone();
        let mut publishers: Vec<Publisher> = Vec::new();

        for rank in 0..ranks {
            if let Some(previous) = publishers.last() {
                events = next_port(&previous.events_address)?;
                replay = previous
                    .replay_address
                    .as_deref()
                    .map(next_port)
                    .transpose()?;
            }

            let config = publisher::Config {
                rank,
                block_tokens,
                delay: Duration::from_millis(u64::from(self.kv_delay_ms)),
                replay_steps: self.replay_steps as usize,
            };
            publishers.push(Publisher::bind(config, &events, replay.as_deref()).await?);
        }
        Ok(publishers)
    }
}

/// Returns `address` with its port incremented.
fn next_port(address: &str) -> Result<String, BindError> {
    if let Some((host, port)) = address.rsplit_once(':')
        && let Ok(port) = port.parse::<u16>()
        && let Some(next) = port.checked_add(1)
    {
        return Ok(format!("{host}:{next}"));
    }
    Err(BindError::NoNextPort(address.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_uses_the_next_port() {
        assert_eq!(
            next_port("tcp://0.0.0.0:5557").ok(),
            Some("tcp://0.0.0.0:5558".to_owned())
        );
        assert!(next_port("tcp://0.0.0.0:65535").is_err() && next_port("ipc:///x").is_err());
    }
}
