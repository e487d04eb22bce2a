//! [`Decoding`]: the output rate and the batch size of an engine, from its reports.

use crate::engine::Report;

/// Time constant of the means, in seconds.
const MEMORY_S: f64 = 4.0;

/// Recent means of one worker. Both are 0 while it is idle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Decoding {
    pub(crate) tokens_per_s: f64,
    pub(crate) running: f64,
    /// The counter of the last report, and its time.
    tokens: u64,
    pub(crate) at_us: u64,
    /// The limit for heavy keys that came with it.
    pub(crate) heavy_limit: Option<f64>,
}

impl Decoding {
    pub(crate) fn record(&mut self, report: &Report, heavy_limit: Option<f64>, now_us: u64) {
        self.heavy_limit = heavy_limit;
        let (running, seconds) = (
            report.requests.map_or(0, |it| it.running),
            now_us.saturating_sub(self.at_us) as f64 / 1e6,
        );
        if running == 0 || self.at_us == 0 {
            (self.tokens_per_s, self.running) = (0.0, 0.0);
        } else {
            let new_tokens = report.generated_tokens.saturating_sub(self.tokens) as f64;
            self.tokens_per_s = (self.tokens_per_s * MEMORY_S + new_tokens) / (MEMORY_S + seconds);
            self.running =
                (self.running * MEMORY_S + f64::from(running) * seconds) / (MEMORY_S + seconds);
        }
        (self.tokens, self.at_us) = (report.generated_tokens, now_us);
    }

    /// Returns the time per output token; `None` if the engine is idle, or does not count its tokens.
    pub(crate) fn token_s(self) -> Option<f64> {
        (self.tokens_per_s > 0.0).then(|| self.running / self.tokens_per_s)
    }
}
