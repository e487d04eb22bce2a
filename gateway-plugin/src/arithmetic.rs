//! Common divisors and multiples of block sizes.

/// Returns the greatest common divisor. That of 0 and a number is the number.
pub(crate) const fn gcd(mut one: u32, mut other: u32) -> u32 {
    while other > 0 {
        (one, other) = (other, one % other);
    }
    one
}

/// Returns the least common multiple of two positive numbers, at most [`u32::MAX`].
pub(crate) const fn lcm(one: u32, other: u32) -> u32 {
    (one / gcd(one, other)).saturating_mul(other)
}
