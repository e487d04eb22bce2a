//! The gateways' machines. A [`Host`] runs a mesh node and, depending on the plan, a router and KV event subscribers.

mod disk;
mod host;
mod instant_prober;
mod prober;
mod router;
mod shutdown;
mod stats;

pub(crate) use host::{Announcements, Host, Subscription, running};
pub(crate) use prober::{ProbeTask, SentProbe};
pub(crate) use router::{HostedRouter, Probing};
pub(crate) use shutdown::{Shutdown, Stage};
