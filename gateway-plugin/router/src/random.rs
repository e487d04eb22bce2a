//! Seeded randomness. The same seed gives the same decisions, so that the simulator can reproduce a run.

/// Scrambles `value` so that every input bit affects every output bit. This is the finalizer of
/// [SplitMix64](https://prng.di.unimi.it/splitmix64.c).
#[must_use]
pub const fn mix(value: u64) -> u64 {
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}
