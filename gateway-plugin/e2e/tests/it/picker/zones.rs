//! The zones of the fallback endpoints, which Envoy tries without asking the picker again.

use super::*;

/// Hazard: Envoy fails over to a decode worker in another zone, which then pulls KV blocks across zones.
#[tokio::test]
async fn fallbacks_are_in_the_zone_of_the_prefill_worker() {
    let workers = workers(6).await;
    let mut settings = Vec::new();
    for (index, role) in ["prefill", "decode", "decode"].repeat(2).iter().enumerate() {
        let zone = if index < 3 { "us" } else { "ap" };
        settings.push(format!(
            "w{index}.role = '{role}'\nw{index}.zone = '{zone}'"
        ));
    }
    // The picker's own zone has no workers, so the workers of both other zones compete.
    let picker = picker(&workers, &["--zone=eu", &settings.join("\n")]).await;
    let is_in_us = |address: &String| {
        let mut in_us = workers[..3].iter();
        in_us.any(|worker| worker.address.to_string() == *address)
    };

    let mut fallbacks = 0;
    for number in 0..10 {
        let mut envoy = Envoy::new(&picker).await;
        envoy.send(head(false)).await;
        let body = long_chat(&format!("{number}zone").repeat(8));
        envoy.send(Part::RequestBody(piece(&body, true))).await;

        let reply = envoy.reply().await;
        let endpoints = selected(&reply).unwrap();
        let (headers, _) = changed_headers(reply);
        let prefiller = &headers["x-prefiller-host-port"];
        for endpoint in &endpoints {
            assert_eq!(is_in_us(endpoint), is_in_us(prefiller), "{endpoints:?}");
        }
        fallbacks += endpoints.len() - 1;
    }
    assert!(fallbacks > 0);
}
