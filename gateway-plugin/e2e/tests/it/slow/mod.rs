//! Tests that take long or need other tools. `make test` skips them, and `make check` runs them.

mod answers;
#[cfg(target_os = "linux")]
mod authentication;
mod deployments;
mod docs;
#[cfg(feature = "full")]
mod events;
mod prometheus;
