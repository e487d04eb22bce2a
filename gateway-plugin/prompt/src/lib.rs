//! Parses the requests and responses of LLM inference APIs. This crate does no network I/O.
//!
//! [`Request::read`] finds the model name in a request body and hashes the prompt. [`Output`] extracts the token usage
//! and the generated text from a response. Both treat their input as untrusted, and neither can fail. The `tokens`
//! feature adds the [`Tokenizer`].

mod engine_dialect;
mod request;
mod response;

pub use self::engine_dialect::EngineDialect;
pub use self::request::*;
pub use self::response::*;
