//! Handlers carry out what concerns more than one part of the world.
//!
//! A handler lives for one event, and borrows the parts that it needs. It only calls the handlers below it. If it needs a
//! process to be started or stopped, it returns an [`Action`](action::Action).
//!
//! ```text
//! lifecycle                                                   starts and stops processes
//! faults  autoscaling  requests  routers  subscriptions  opening
//! discovery  processes  transport  random_traffic  action
//! mesh                                                        runs the nodes
//! ```

mod action;
mod autoscaling;
mod discovery;
mod faults;
mod lifecycle;
mod mesh;
mod opening;
mod processes;
mod random_traffic;
pub(crate) mod requests;
mod routers;
mod subscriptions;
mod transport;

pub(crate) use autoscaling::Autoscaler;
pub use autoscaling::ScalingSample;
pub(crate) use discovery::Discovery;
pub(crate) use faults::Faults;
pub(crate) use lifecycle::Lifecycle;
pub(crate) use mesh::Mesh;
pub(crate) use opening::schedule_opening;
pub(crate) use random_traffic::RandomTraffic;
pub(crate) use routers::{Routers, TICK_US};
pub(crate) use subscriptions::Subscriptions;
pub(crate) use transport::Transport;
