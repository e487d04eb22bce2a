//! The long differential test against plain least connections. Set `COVEY_SEEDS=500..2000` to run other seeds.

use std::ops::Range;

use crate::differential::check_seeds;

fn seeds() -> Range<u64> {
    let Ok(range) = std::env::var("COVEY_SEEDS") else {
        return 0..500;
    };
    let (start, end) = range
        .split_once("..")
        .expect("COVEY_SEEDS should be a range such as 0..500");
    start.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn covey_does_not_fail_requests_that_plain_balancing_serves() {
    check_seeds(seeds());
}
