//! The wire format for ops, block hashes, repair messages and KV event feeds. Values are packed in little-endian order,
//! without padding.
//!
//! Decoders check every length against the remaining input before they allocate, so their memory use is at most a small
//! multiple of the input size. They also reject out-of-range values and trailing bytes.
//!
//! Golden files in the tests guard against accidental changes to the format.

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
