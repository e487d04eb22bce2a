//! Connects the router to the gateway's mesh node.

mod events;
mod host;
mod link;
mod registers;
mod sink;
mod subscriptions;
mod view;

pub use self::events::{DELAY_BOUNDS_MS, MeshEventCounters, MeshEventCounts};
pub use self::host::MeshHost;
pub use self::link::MeshLink;
pub(crate) use self::registers::{Registers, Topic, VALUE_BYTES_MAX, encode};
pub use self::sink::Sink;
pub use self::subscriptions::Subscriptions;
pub(crate) use self::view::unreachable_share;
pub use self::view::{VIEW_AGE_MAX, View};
