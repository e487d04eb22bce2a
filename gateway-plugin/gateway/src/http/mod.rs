//! HTTP infrastructure shared by the proxy and the picker: listeners, TLS, API keys, limits, headers, routes and
//! errors.

pub(crate) mod anthropic;
pub(crate) mod budget;
pub(crate) mod budgets;
pub(crate) mod connections;
pub(crate) mod fault;
pub(crate) mod grpc;
pub(crate) mod headers;
pub(crate) mod keys;
pub(crate) mod listener;
pub(crate) mod named_tenants;
pub(crate) mod outbox;
pub(crate) mod request_id;
pub(crate) mod routes;
pub(crate) mod streams;
pub(crate) mod supervisor;
pub(crate) mod timer;
pub(crate) mod upload;
pub(crate) mod wakeup;

pub use fault::Fault;
