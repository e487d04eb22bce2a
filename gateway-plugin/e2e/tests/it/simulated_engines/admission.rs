//! Two gateway processes in front of a cache that holds half of the conversations.

use crate::kit::*;

#[tokio::test(flavor = "multi_thread")]
async fn gateways_keep_the_cache_from_thrashing_and_show_who_waits() {
    let workers = Served::fleet(1, |_| {
        "--model=a\n--cache-tokens=8000\n--prefill-tokens-per-s=3000".to_owned()
    })
    .await;
    let (mesh, settings) = (Mesh::new().unwrap(), Served::settings("gateway", &workers));
    let settings = settings.with(&["admission_control.'*' = false\nadmission_control.a = true"]);
    let gateways = Process::members(&mesh, 2, &settings).await;
    let mut agents = Agents::start(
        &Vec::from_iter(gateways.iter().map(|it| it.url(""))),
        "a",
        14,
        4_000,
    );
    let most_is_cached = |(all, computed): &(u64, u64)| 3 * computed < *all;
    let mut windows = 0..30;
    while !most_is_cached(&agents.mean_tokens(30).await) {
        assert!(windows.next().is_some(), "the cache keeps thrashing");
    }
    for gateway in &gateways {
        gateway
            .until_above(
                "covey_model_waiting_for_headroom_requests{model=\"a\"}",
                0.0,
            )
            .await;
        gateway
            .until_above("covey_model_working_set_ratio{model=\"a\"}", 0.5)
            .await;
        let has_waited = |page: &serde_json::Value| {
            page["decisions"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["waited_for"] == "headroom")
        };
        until_read(
            "a request has waited",
            async || gateway.json("/decisions?last=4096").await,
            has_waited,
        )
        .await;
    }
    let text =
        async || String::from_utf8(status(&gateways[0].admin.to_string(), &[]).stdout).unwrap();
    until_read("the status tells why", text, |it| {
        it.contains("% of the caches") && it.contains("waiting for KV cache headroom")
    })
    .await;
}
