//! The life of one request: waiting, attempts and retries.
//!
//! 1. A [`Dispatch`] follows a request from its arrival, and waits until the scheduler lets it start. A request that
//!    cannot be served ends with a [`Rejection`](crate::Rejection). `demands` counts the requests that are waiting for a cold start.
//! 2. Each attempt holds a [`Lease`], which counts as load on its worker until the attempt ends. `prefill` decides
//!    whether a separate prefill worker takes part.
//! 3. As the response arrives, `computed_prompt` tells the mesh what the worker has cached, and `feedback` compares the
//!    usage report with the predictions.
//! 4. After a failure, `retry` decides whether to try again. An attempt that only seems stuck is hedged instead, and
//!    each of the two attempts then belongs to its own [`Branch`].
//!
//! The [`Dispatcher`] holds what all requests share.

mod branch;
mod computed_prompt;
mod demands;
mod dispatch;
mod dispatcher;
mod feedback;
mod headers;
mod lease;
mod prefill;
mod retry;
mod waiting_room;

pub use self::branch::Branch;
pub use self::dispatch::Dispatch;
pub(crate) use self::dispatcher::Dispatcher;
pub use self::dispatcher::ENGINE_START_MAX;
pub use self::headers::{is_client_retry, session};
pub use self::lease::Lease;
