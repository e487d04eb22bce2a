//! Requests and responses of each API, without I/O.
//!
//! [`Request::read`] finds the model of a body and hashes its prompt. [`Output`] reads the usage and the generated text
//! of a response. Both treat their input as untrusted, and cannot fail. The feature `tokens` adds the [`Tokenizer`].

mod engine_dialect;
mod request;
mod response;

pub use self::engine_dialect::EngineDialect;
pub use self::request::*;
pub use self::response::*;
