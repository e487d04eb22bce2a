//! Measures an idle inference engine, and fits the simulator's [engine model](covey_engine) to the results.
//!
//! The experiments reach the engine only through the [`Target`] trait, so tests can run them in virtual time. Prompts
//! consist of random token IDs, which gives them exact lengths without a tokenizer and avoids cache hits.

mod calibration;
mod decode;
mod description;
mod endpoint;
mod fit;
mod least_squares;
mod prefill_steps;
mod procedure;
mod target;
#[cfg(test)]
mod tests;
mod timeline;

pub use endpoint::Endpoint;
pub use target::{Request, Target, random_tokens};
pub use timeline::{Output, Timeline};

pub(crate) use description::{CONTEXT_TOKENS_MIN, Description};
pub(crate) use procedure::Procedure;
