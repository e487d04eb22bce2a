//! The full-size versions of the tests in [`crate::removals`].

use crate::removals::{assert_cut_leaves_no_trace, assert_replacements_leave_memory_flat};

#[test]
fn a_cut_of_an_hour_leaves_no_trace() {
    assert_cut_leaves_no_trace(60);
}

#[test]
fn a_day_of_replacements_hits_no_limit_and_leaves_memory_flat() {
    assert_replacements_leave_memory_flat(24 * 60, covey_crdt::limits::TOMBSTONES_MAX);
}
