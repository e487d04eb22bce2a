//! Rate limits and usage accounting for tenants.

mod accounts;
mod permit;
mod shares;

pub(crate) use self::accounts::{Accounts, Charge, WORK_DECAY_S};
pub use self::permit::{Allowance, LimitReached, Permit, RateLimits};
pub use self::shares::{Limit, Shares};
