//! The number of addresses in a picker's response.

use super::envoy::Envoy;
use super::{long_chat, picker, workers};
use crate::kit::*;

/// Hazard: agentgateway cannot parse a list, so every request fails.
#[tokio::test]
async fn a_response_has_at_most_the_configured_number_of_addresses() {
    let workers = workers(5).await;
    // Fallbacks are the workers that were compared. For a prompt of this length, these are all five.
    let body = long_chat(&"count".repeat(8));
    let cases: [(&[&str], usize); 4] = [
        (&[], 4),
        (&["--endpoints-max=1"], 1),
        (&["picker.endpoints_max = 2"], 2),
        (&["picker.endpoints_max = 2", "--endpoints-max=1"], 1),
    ];
    for (settings, count) in cases {
        let picker = picker(&workers, settings).await;
        let mut envoy = Envoy::new(&picker).await;
        let endpoints = envoy.request(&body, None).await;
        assert_eq!(endpoints.expect("workers").len(), count, "{settings:?}");
    }
}

#[test]
fn no_address_is_rejected_with_the_names_of_the_setting() {
    let output = covey(&["picker", "--worker", "http://127.0.0.1:1"])
        .envs([
            ("COVEY_ENDPOINTS_MAX", "0"),
            ("COVEY_LISTEN", "127.0.0.1:0"),
        ])
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(
        text.contains("picker.endpoints_max (--endpoints-max): must be at least 1"),
        "{text}"
    );
}
