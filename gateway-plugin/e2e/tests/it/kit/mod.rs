//! Shared helpers for the end-to-end tests. They wrap [`covey_testbed::launch`] with test defaults, and panic on errors.
//!
//! - Workers: [`FakeWorker`] has scripted responses and faults. [`Served`] is a simulated engine with a KV cache.
//! - Gateways: [`Process`] runs the real binary. [`TestGateway`] runs in-process, so that a test can inspect its
//!   router.
//! - Time: wait for conditions with [`until`] or [`until_read`]. Limits on durations belong in the benchmarks of
//!   `make check-times`.

mod agents;
mod api;
mod client;
mod conversations;
pub(crate) mod deployment;
mod files;
mod gateway;
mod load;
pub(crate) mod mixed_fleet;
mod process;
mod responses;
mod served;
mod wait;
mod wall_clock;

pub(crate) use covey_testbed::launch::{Child, Mesh, free_address, write_private};
pub(crate) use covey_worker::scripted::*;
pub(crate) use rustix::process::Signal;

pub(crate) use self::{
    agents::*, api::*, client::*, conversations::*, files::*, gateway::*, load::*, process::*,
    responses::*, served::*, wait::*, wall_clock::*,
};
