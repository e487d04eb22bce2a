//! The instants against which a node measures its timeouts. They are defined in [`covey_crdt::time`], because crates
//! that do not need the protocol use them too.

pub use covey_crdt::time::{MonoTime, micros, millis};
