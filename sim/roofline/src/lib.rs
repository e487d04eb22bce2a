//! Derives an inference engine's speeds, cache size and attention groups from a model and its GPUs.
//!
//! This is a [roofline model]: it counts the bytes that a forward pass reads and the operations that it computes, and
//! divides them by the GPU's memory bandwidth and compute rate. Real engines do not reach those peak rates, so a few
//! [`Constants`] are fitted to published measurements. `gateway-plugin/docs/accuracy.md` shows the remaining error.
//!
//! Describe a [`Deployment`], then derive its [`KvCache`] and its [`Speeds`].
//!
//! [roofline model]: https://doi.org/10.1145/1498765.1498785

mod attention;
pub mod catalog;
mod config;
mod constants;
mod deployment;
mod gpu;
mod kv_cache;
mod model;
mod precision;
mod speeds;

pub use config::ConfigError;
pub use constants::Constants;
pub use deployment::{Deployment, DeploymentError};
pub use gpu::{GPUS, Gpu};
pub use kv_cache::KvCache;
pub use model::Model;
pub use precision::{KvPrecision, WeightPrecision};
pub use speeds::Speeds;

#[cfg(test)]
mod tests;
