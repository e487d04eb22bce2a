//! Byte encoding of ops, chain content, repair messages and feeds: packed little-endian columns.
//!
//! Every length is checked against the available bytes before anything is allocated. Decoding therefore takes at most a
//! small multiple of the size of its input. Every value is checked against its bound. Trailing bytes are rejected.
//!
//! Golden bytes in the tests fix the layout.

mod blob;
mod bytes;
mod chunks;
mod names;
mod ops;
mod record;
mod reply;
mod request;
mod stored;

pub use bytes::DecodeError;
pub use chunks::{decode_chunks, encode_chunks};
pub use ops::{decode_op, encode_op};
pub use reply::{decode_reply, encode_reply};
pub use request::{decode_request, encode_request};
pub use stored::{decode_feed, decode_stored, encode_stored};
