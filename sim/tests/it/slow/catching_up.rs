//! Healing a partition that outlasts the logs, so that the gateways need repair sessions.

#[test]
fn a_long_partition_heals_as_fast_as_the_spare_bandwidth_allows() {
    for gateways in [2, 8] {
        crate::catching_up::check_healing(gateways, 130);
    }
}
