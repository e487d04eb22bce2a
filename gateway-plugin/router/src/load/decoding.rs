//! [`Decoding`] estimates an engine's output rate and batch size from its metrics.

use crate::clock::{Instant, seconds};
use crate::engine::Report;

/// The time constant of the moving averages.
const MEMORY_S: f64 = 4.0;

/// Moving averages of one worker's decode activity. They are 0 while the worker is idle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Decoding {
    /// The output rate of all requests together.
    pub(crate) tokens_per_s: f64,
    /// The batch size.
    pub(crate) running: f64,
    /// The engine's counter of generated tokens at the last scrape.
    tokens: u64,
    /// The time of the last scrape, or [`Instant::ZERO`] before the first.
    pub(crate) updated_at: Instant,
    /// The concurrency limit for high-usage tenants that was published with the last scrape.
    pub(crate) heavy_limit: Option<f64>,
}

impl Decoding {
    /// Updates the averages with a metrics scrape.
    pub(crate) fn record(&mut self, report: &Report, heavy_limit: Option<f64>, now: Instant) {
        self.heavy_limit = heavy_limit;

        let running = report.requests.map_or(0, |requests| requests.running);
        let seconds = seconds(now - self.updated_at);
        if running == 0 || self.updated_at == Instant::ZERO {
            self.tokens_per_s = 0.0;
            self.running = 0.0;
        } else {
            let new_tokens = report.generated_tokens.saturating_sub(self.tokens) as f64;
            self.tokens_per_s = (self.tokens_per_s * MEMORY_S + new_tokens) / (MEMORY_S + seconds);
            self.running =
                (self.running * MEMORY_S + f64::from(running) * seconds) / (MEMORY_S + seconds);
        }

        self.tokens = report.generated_tokens;
        self.updated_at = now;
    }

    /// Returns the time per output token (TPOT) in seconds, or `None` if the engine is idle or does not count tokens.
    pub(crate) fn token_s(self) -> Option<f64> {
        (self.tokens_per_s > 0.0).then(|| self.running / self.tokens_per_s)
    }
}
