//! Arrival times for open-loop load.

use std::time::Duration;

use covey_simulator::kernel::Random;

/// Draws conversation start times within `duration` from a Poisson process with an average rate of `per_s` per second.
pub(super) fn arrivals(seed: u64, per_s: f64, duration: Duration) -> Vec<Duration> {
    let mut random = Random::new(seed, "arrivals");
    let mean_gap_s = 1.0 / per_s;

    let mut starts = Vec::new();
    let mut next_s = random.exponential(mean_gap_s);
    while next_s < duration.as_secs_f64() {
        starts.push(Duration::from_secs_f64(next_s));
        next_s += random.exponential(mean_gap_s);
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversations_arrive_at_the_rate_and_at_random() {
        let starts = arrivals(1, 4.0, Duration::from_secs(200));
        assert!(
            (700..900).contains(&starts.len()),
            "{} conversations",
            starts.len()
        );
        let gaps: Vec<_> = starts
            .windows(2)
            .map(|two| (two[1] - two[0]).as_secs_f64())
            .collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let deviation =
            (gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64).sqrt();
        assert!(
            (0.85..1.15).contains(&(deviation / mean)),
            "the gaps of a Poisson process"
        );
    }
}
