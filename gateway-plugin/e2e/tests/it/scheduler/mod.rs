//! Tests the scheduler with real gateway processes and their default timers (I14 and I16 to I19).
//!
//! The [`engine`]s count what they receive, so the limits are checked without trusting the gateway's own numbers.
//! Cases that depend only on the router's decisions run in virtual time, in the router's `tests::policy`.

mod clients;
mod engine;
mod estimates;
mod fairness;
mod gateways;
mod kv_budget;
mod outages;
mod relay;
