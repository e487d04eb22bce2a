//! Connects the router to the gateway's mesh node.
//!
//! The node runs on its own thread, and requests never wait for it (I11). The connection therefore has two ends:
//!
//! - Request threads use [`MeshLink`]. They read snapshots of the index, and submit ops to a [`Sink`].
//! - The mesh thread uses [`MeshHost`](crate::MeshHost). It applies replicated changes to the index, samples this gateway's load,
//!   controls the [`Subscriptions`] to KV events, and updates the [`MeshEventCounts`].
//!
//! Both ends share the [`View`], which says whether the index can be trusted, and the [`registers`](crate::registers), which carry soft
//! state such as queue heads, tenant usage and probe results.

mod events;
mod link;
mod sink;
mod subscriptions;
mod view;

pub use self::events::{DELAY_BOUNDS_MS, MeshEventCounts};
pub use self::link::MeshLink;
pub use self::sink::Sink;
pub use self::subscriptions::Subscriptions;
pub(crate) use self::view::unreachable_share;
pub use self::view::{VIEW_AGE_MAX, View};
