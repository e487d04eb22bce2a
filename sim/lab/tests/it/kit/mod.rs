//! What all tests share: [`covey_lab::launch`] with defaults and with panics instead of errors, and clients.
//!
//! - Workers: [`FakeWorker`] has scripted responses and faults. [`Served`] is the engine model, with a cache.
//! - Gateways: [`Process`] is the real binary. [`TestGateway`] runs in the test, which can then read its router.
//! - Time: wait with [`until`] or [`until_read`]. Only [`assert_within`] may bound a duration.

mod agents;
mod api;
mod client;
mod files;
mod gateway;
mod load;
pub(crate) mod mixed_fleet;
mod process;
mod served;
mod wait;

pub(crate) use covey_lab::launch::{Child, Mesh, free_address, write_private};
pub(crate) use covey_worker::scripted::*;
pub(crate) use rustix::process::Signal;

pub(crate) use self::{
    agents::*, api::*, client::*, files::*, gateway::*, load::*, process::*, served::*, wait::*,
};
