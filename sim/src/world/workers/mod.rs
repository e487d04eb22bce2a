//! The workers: who they are and where ([`Fleet`]), what they compute ([`Engines`]), and the KV events that they publish
//! ([`Feeds`]).

pub(crate) mod endpoints;
mod engines;
mod feeds;
mod fleet;
mod worker_ids;
mod zones;

pub(crate) use engines::{Engines, GroupGauges, KvBatch};
pub(crate) use feeds::{Feeds, Published};
pub(crate) use fleet::Fleet;
pub(crate) use worker_ids::WorkerIds;
pub(crate) use zones::Zones;
