//! Comparisons: one scenario with several routing methods, their results and the report.

mod method;

pub use method::Method;
