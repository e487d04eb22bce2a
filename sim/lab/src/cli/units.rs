//! Parses times and ranges on the command line.

use std::ops::Range;

use covey_sim::scenario::file::quantity::duration;

/// Parses a duration and returns virtual microseconds.
pub(super) fn moment_us(text: &str) -> Result<u64, String> {
    duration(text)
        .map(|time| time.as_micros() as u64)
        .map_err(|error| error.to_string())
}

/// Parses seeds, `FROM..TO`.
pub(super) fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text
        .split_once("..")
        .ok_or("write FROM..TO, for example 0..300")?;
    let number = |text: &str| {
        text.parse::<u64>()
            .map_err(|why| format!("{text:?} is not a number: {why}"))
    };
    let (from, to) = (number(from)?, number(to)?);
    if from < to {
        Ok(from..to)
    } else {
        Err(format!(
            "{from}..{to} contains no seed: FROM must be below TO"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit() {
        assert_eq!(moment_us("41.2s"), Ok(41_200_000));
        assert_eq!(moment_us("900ms"), Ok(900_000));
        assert_eq!(moment_us("2m"), Ok(120_000_000));
        for wrong in ["12", "s", "1.2.3s", "5 parsecs", "-1s", "1e300h", "NaNs"] {
            assert!(
                duration(wrong).is_err_and(|why| why.to_string().contains('"')),
                "{wrong}"
            );
        }
    }

    #[test]
    fn seeds_are_a_range_that_is_not_empty() {
        assert_eq!(seeds("3..7"), Ok(3..7));
        assert!(seeds("7..7").is_err() && seeds("7").is_err() && seeds("a..9").is_err());
    }
}
