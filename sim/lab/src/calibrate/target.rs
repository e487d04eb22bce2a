//! [`Target`]: an engine that can be measured, and its requests.

use covey_sim::kernel::Random;

use super::timeline::Timeline;

/// An engine with its clock.
pub trait Target {
    /// Returns the seconds since a fixed moment.
    fn now_s(&self) -> f64;

    /// Sends requests, and returns their timelines in the same order. The first failure cancels all of them.
    fn run(&mut self, requests: &[Request]) -> impl Future<Output = Result<Vec<Timeline>, String>>;
}

/// A streaming completion.
#[derive(Clone, Debug)]
pub struct Request {
    /// Token IDs.
    pub prompt: Vec<u32>,
    /// Exact length of the response.
    pub output_tokens: u32,
    /// Seconds from the start of the run until it is sent.
    pub delay_s: f64,
    /// Whether it is cancelled when the other requests have ended.
    pub is_background: bool,
}

impl Request {
    /// Creates a request that is sent at once and read to its end.
    #[must_use]
    pub const fn new(prompt: Vec<u32>, output_tokens: u32) -> Self {
        Self {
            prompt,
            output_tokens,
            delay_s: 0.0,
            is_background: false,
        }
    }
}

/// Returns token IDs that even a small vocabulary has. Lower ones are often special tokens or single bytes.
pub fn random_tokens(random: &mut Random, count: u32) -> Vec<u32> {
    (0..count)
        .map(|_| random.between(300, 999) as u32)
        .collect()
}
