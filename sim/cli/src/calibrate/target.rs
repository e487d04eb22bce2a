//! The interface through which calibration sends requests to an inference engine, whether real or simulated.

use anyhow::Result;
use covey_simulator::kernel::Random;

use super::timeline::Timeline;

/// An engine under measurement, together with the clock that times it.
pub trait Target {
    /// Returns the seconds elapsed since an arbitrary fixed instant.
    fn now_s(&self) -> f64;

    /// Sends a batch of requests concurrently, and returns their timelines in the same order.
    ///
    /// # Errors
    /// Fails as soon as any request fails, and cancels the others.
    fn run(&mut self, requests: &[Request]) -> impl Future<Output = Result<Vec<Timeline>>>;
}

/// A streaming completion request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The prompt as token IDs.
    pub prompt: Vec<u32>,
    /// The exact number of tokens to generate.
    pub output_tokens: u32,
    /// Seconds to wait after the start of the batch before sending the request.
    pub delay_s: f64,
    /// Background requests are cancelled when all other requests in the batch have finished.
    pub is_background: bool,
}

impl Request {
    /// Creates a request that is sent immediately and runs to completion.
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

/// Returns random token IDs that are valid even in a small vocabulary. The lowest IDs are avoided, because they are
/// often special tokens or single bytes.
pub fn random_tokens(random: &mut Random, count: u32) -> Vec<u32> {
    (0..count)
        .map(|_| random.between(300, 999) as u32)
        .collect()
}
