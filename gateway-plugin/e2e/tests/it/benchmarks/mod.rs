//! Short runs of the `covey-live` benchmarks.

#[cfg(target_os = "linux")]
mod costs;
mod routers;
