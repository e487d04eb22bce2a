//! The life of one request: waiting, attempts and retries.

mod computed_prompt;
mod demands;
mod dispatch;
mod feedback;
mod lease;
mod prefill;
mod rejection;
mod retry;
mod retry_budget;
mod session;
mod waiting_room;

pub(crate) use self::demands::Demands;
pub use self::dispatch::Dispatch;
pub use self::lease::{End, Lease};
pub use self::rejection::Rejection;
pub use self::retry::Failure;
pub(crate) use self::retry_budget::RetryBudget;
pub use self::session::session;
pub(crate) use self::waiting_room::WaitingRoom;
