//! Comparisons: one scenario with several routing methods, their results and the report.

mod method;
mod prefix_lru;
mod rival;
mod rules;

pub use method::Method;
pub(crate) use prefix_lru::PrefixLru;
pub(crate) use rival::Rival;
