//! Rate limits and usage accounting for tenants.
//!
//! Each per-minute limit is a [token bucket](https://en.wikipedia.org/wiki/Token_bucket). A tenant's *level* is the
//! number of requests and tokens that were taken out and not yet refilled. A level above the limit is a debt.
//!
//! The level is a sum with one term per gateway, called that gateway's *balance*. A gateway charges only its own
//! balance, and publishes it in a *register*, a small value that the mesh replicates to all peers. Readers replace their
//! copy of the balance with each new version, so lost, late or repeated reports leave no lasting error (I19). No request
//! waits for a peer (I11), and limits do not depend on where requests arrive (I16).
//!
//! - [`ledger`] sums the balances, and divides the refill among them.
//! - [`report`] defines the registers, and [`peers`] tracks which of them each peer publishes.
//! - [`account`] merges reports, and decides what to publish. [`accounts`] connects all accounts to the mesh.
//! - [`permit`] charges one request.

mod account;
mod accounts;
mod ledger;
mod peers;
mod permit;
mod report;
mod shares;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) use self::accounts::Accounts;
pub use self::permit::{Allowance, LimitReached, Permit, RateLimiter, RateLimits};
pub use self::shares::{Limit, Shares};
pub(crate) use self::usage::{Charge, WORK_DECAY_S};
