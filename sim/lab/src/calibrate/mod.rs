//! Measures an idle engine, and fits the [engine model](covey_engine) to it.
//!
//! The procedure sees an engine only as a [`Target`], so tests run it in virtual time. Prompts are random token IDs:
//! their lengths are exact without a tokenizer, and no cache has them.

mod calibration;
mod description;
mod endpoint;
mod fit;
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
