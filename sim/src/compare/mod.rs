//! Comparisons: one scenario with several routing methods, their results and the report.

mod active_blocks;
mod convergence;
mod measure;
mod method;
mod prefix_lru;
mod report;
mod results;
mod rival;
mod rules;
mod run;

pub use measure::measure;
pub use method::Method;
pub use prefix_lru::PrefixLru;
pub use report::{report, time};
pub use results::{FaultResults, GatewayCost, Period, Results};
pub(crate) use rival::Rival;
pub use run::{Comparison, MethodResults, SeedResults, Verdict, compare};
