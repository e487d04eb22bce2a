//! Tests the router's policy as a whole, with clients, probes and engines in virtual time.
//!
//! The [`engine`]s count what they receive, so the limits are checked without trusting the router's own numbers. The
//! end-to-end tests keep one case of each feature, to check that the gateway drives the router correctly.

mod adapters;
mod call;
mod cluster;
mod engine;
mod estimates;
mod fairness;
mod health;
mod hedges;
mod models;
mod outages;
mod outliers;
mod zones;

use std::time::Duration;

use self::call::Call;
use self::cluster::Cluster;
use self::engine::{Engine, LIMIT, Response};

const SECOND: Duration = Duration::from_secs(1);
