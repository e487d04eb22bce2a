//! [`Deferral`] determines how many waiting requests an engine skips although it may have free slots.
//!
//! A batch holds a limited number of LoRA adapters, by default one in vLLM. Requests for other adapters wait, and later
//! requests overtake them. Such a queue does not show that the engine is full.

use super::report::Deferred;

/// The metrics of one data-parallel rank that explain why its requests wait.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Deferral {
    /// The requests that vLLM labels `deferred`. They wait for an adapter, a grammar, streamed input or a KV transfer.
    pub(super) reported: Option<u32>,
    /// The reported requests whose KV transfer has started. They hold cache blocks and are scheduled before all other
    /// requests, so they do compete for capacity.
    pub(super) fetching_kv: u32,
    /// The number of adapters in SGLang's batch.
    pub(super) adapters_running: u32,
    /// SGLang's `--max-loras-per-batch`.
    pub(super) adapters_max: Option<u32>,
}

impl Deferral {
    /// Returns the number of deferred requests if the engine reports it. Otherwise, infers from the adapter metrics
    /// whether there can be any.
    pub(super) fn deferred(self, demand: Option<AdapterDemand>) -> Deferred {
        if let Some(reported) = self.reported {
            return Deferred::Exactly(reported.saturating_sub(self.fetching_kv));
        }

        let exceeds_limit = demand.is_some_and(|demand| demand.exceeds_limit);
        if exceeds_limit || self.may_lack_adapter_slot() {
            Deferred::AtAdapterLimit
        } else if demand.is_some() || self.adapters_max.is_some() {
            Deferred::Exactly(0)
        } else {
            Deferred::Unknown
        }
    }

    /// Returns whether SGLang's batch may be at its adapter limit.
    fn may_lack_adapter_slot(self) -> bool {
        // In SGLang, the base model also takes an adapter slot, which the gauge does not count.
        let slots_used = self.adapters_running.saturating_add(1);
        self.adapters_running > 0 && self.adapters_max.is_some_and(|max| slots_used >= max)
    }
}

/// One series of `vllm:lora_requests_info`. vLLM never removes these series, so only the newest one is valid.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AdapterDemand {
    /// Unix time of the last update.
    pub(super) updated_s: f64,
    /// Whether the engine has requests for more adapters than fit into a batch.
    pub(super) exceeds_limit: bool,
}
