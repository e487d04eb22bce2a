//! Parsers for times and seed ranges on the command line.

use std::ops::Range;

use anyhow::{Result, anyhow, bail};
use covey_simulator::scenario::file::quantity::duration;

/// Parses a time such as `41.2s` into microseconds, the unit of the simulator's clock.
pub(super) fn parse_micros(text: &str) -> Result<u64> {
    Ok(duration(text)?.as_micros() as u64)
}

/// Parses a non-empty seed range in the form `FROM..TO`.
pub(super) fn parse_seeds(text: &str) -> Result<Range<u64>> {
    let Some((from, to)) = text.split_once("..") else {
        bail!("expected FROM..TO, for example 0..300");
    };
    let from = parse_seed(from)?;
    let to = parse_seed(to)?;

    if from >= to {
        bail!("{from}..{to} contains no seeds: FROM must be less than TO");
    }
    Ok(from..to)
}

fn parse_seed(text: &str) -> Result<u64> {
    // The cause goes into the message itself, because clap does not print an error's sources.
    text.parse()
        .map_err(|error| anyhow!("{text:?} is not a number: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit() {
        assert_eq!(parse_micros("41.2s").ok(), Some(41_200_000));
        assert_eq!(parse_micros("900ms").ok(), Some(900_000));
        assert_eq!(parse_micros("2m").ok(), Some(120_000_000));
        for wrong in ["12", "s", "1.2.3s", "5 parsecs", "-1s", "1e300h", "NaNs"] {
            assert!(
                duration(wrong).is_err_and(|why| why.to_string().contains('"')),
                "{wrong}"
            );
        }
    }

    #[test]
    fn seeds_are_a_range_that_is_not_empty() {
        assert_eq!(parse_seeds("3..7").ok(), Some(3..7));
        assert!(
            parse_seeds("7..7").is_err()
                && parse_seeds("7").is_err()
                && parse_seeds("a..9").is_err()
        );
    }
}
