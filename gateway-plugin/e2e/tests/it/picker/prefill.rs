//! Prefill workers behind llm-d's sidecar.

use super::*;

/// Hazard: coverage of a prefill worker is recorded for the decode worker that served the request.
#[tokio::test]
async fn the_prefill_worker_is_named_for_the_sidecar_and_has_the_coverage() {
    let workers = workers(4).await;
    let roles = ["prefill", "prefill", "decode", "encode"];
    let roles: Vec<String> = roles
        .iter()
        .enumerate()
        .map(|(nth, role)| format!("w{nth}.role = '{role}'"))
        .collect();
    let picker = picker(
        &workers,
        &roles.iter().map(String::as_str).collect::<Vec<_>>(),
    )
    .await;
    let address = |nth: usize| workers[nth].address.to_string();
    let mut first = None;
    for _ in 0..4 {
        let mut envoy = Envoy::new(&picker).await;
        envoy.send(head(false)).await;
        envoy
            .send(Part::RequestBody(piece(&long_chat("split"), true)))
            .await;
        let reply = envoy.reply().await;
        assert_eq!(selected(&reply), Ok(vec![address(2)]));
        let (set, removed) = changed_headers(reply);
        let prefiller = set["x-prefiller-host-port"].clone();
        assert!([address(0), address(1)].contains(&prefiller));
        assert_eq!(
            first.get_or_insert(prefiller.clone()),
            &prefiller,
            "the next turn finds the same worker"
        );
        // A client could name any host.
        let others = [
            "x-prefiller-url",
            "x-encoder-hosts-ports",
            "x-kv-cache-source-host-port",
            "x-data-parallel-host-port",
            "x-override-bootstrap-host",
            "x-override-bootstrap-port",
            "x-override-bootstrap-room",
            "x-override-disagg-prefill-dp-rank",
            "x-override-pd-prefill-received-ts",
            "x-sgl-supernode-peer",
        ];
        assert_eq!(removed, others);
        envoy.request_body().await;
        envoy.respond("200", Some(&address(2))).await;
        until("the prompt is placed", || picker.mesh().status().blocks > 0).await;
    }
    let prefiller = (0..2)
        .find(|nth| first == Some(address(*nth)))
        .expect("a prefill worker");
    assert_eq!(
        crate::prefill::holders(&picker).await,
        [format!("w{prefiller}")],
        "the decode worker has no coverage"
    );
    let image = r#"{"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "http://i"}}]}]}"#;
    let mut envoy = Envoy::new(&picker).await;
    envoy.send(head(false)).await;
    envoy
        .send(Part::RequestBody(piece(image.as_bytes(), true)))
        .await;
    assert_eq!(
        changed_headers(envoy.reply().await).0["x-encoder-hosts-ports"],
        address(3)
    );
}

/// Hazard: a prefill worker that fails each request is never ejected, because the errors come from the sidecar of the
/// decode worker.
#[tokio::test]
async fn errors_of_the_sidecar_eject_the_prefill_worker() {
    // Two workers count as failing, and no worker is ejected if more than half of them fail.
    let workers = workers(4).await;
    let roles = [
        "w0.role = 'prefill'",
        "w1.role = 'prefill'",
        "w2.role = 'prefill'",
        "w3.role = 'decode'",
    ];
    let picker = picker(&workers, &roles).await;
    let is_ejected = || picker.router().eligibility(&picker.workers()[0]).is_err();

    for number in 0..300 {
        let mut envoy = Envoy::new(&picker).await;
        envoy.send(head(false)).await;
        envoy
            .send(Part::RequestBody(piece(
                &long_chat(&format!("{number:07}")),
                true,
            )))
            .await;
        let prefiller = changed_headers(envoy.reply().await).0["x-prefiller-host-port"].clone();
        let is_broken = number >= 60 && workers[0].url().ends_with(&prefiller);
        let status = if is_broken { "500" } else { "200" };

        envoy.request_body().await;
        envoy.respond(status, None).await;
        if is_ejected() {
            return;
        }

        // The failing worker gets only occasional trials, so its ejection takes seconds however fast the machine is.
        if number >= 60 {
            pace(std::time::Duration::from_millis(50)).await;
        }
    }
    panic!("the prefill worker is not ejected");
}
