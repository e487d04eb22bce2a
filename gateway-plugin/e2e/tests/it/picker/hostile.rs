//! The rules for clients, at a picker.

use super::*;

#[tokio::test]
async fn a_client_can_neither_select_its_worker_nor_use_an_unlisted_path() {
    let workers = workers(2).await;
    let picker = picker(&workers, &[]).await;
    let named = workers[0].address.to_string();
    for (path, expected) in [
        ("/v1/completions", Ok(2)),
        ("/v1/load_lora_adapter%0A", Err(404)),
        ("/server_info", Err(404)),
    ] {
        let mut envoy = Envoy::new(&picker).await;
        let head = headers(
            &[(":path", path), ("test-epp-endpoint-selection", &named)],
            true,
        );
        envoy.send(Part::RequestHeaders(head)).await;
        assert_eq!(
            selected(&envoy.reply().await).map(|endpoints| endpoints.len()),
            expected,
            "{path}"
        );
    }
}

#[tokio::test]
async fn transfer_fields_are_removed_in_both_modes_and_the_length_stays() {
    let workers = workers(2).await;
    let picker = picker(&workers, &["w0.role = 'prefill'", "w1.role = 'decode'"]).await;
    let body = br#"{"kv_transfer_params":{"remote_host":"evil"},"kv_hints":"evil","encoder_handoff":"evil","prompt":"hi"}"#;
    let expected = format!("{:1$}", r#"{"prompt":"hi"}"#, body.len()).into_bytes();
    let mut envoy = Envoy::new(&picker).await;
    envoy.send(head(false)).await;
    envoy.send(Part::RequestBody(piece(body, true))).await;
    assert!(selected(&envoy.reply().await).is_ok());
    assert_eq!(envoy.request_body().await, expected);
    let mut envoy = Envoy::new(&picker).await;
    envoy
        .send_with(head(false), None, Some(BodyMode::Buffered))
        .await;
    envoy.reply().await;
    envoy.send(Part::RequestBody(piece(body, true))).await;
    let Some(Reply::RequestBody(reply)) = envoy.reply().await.reply else {
        panic!("not a body")
    };
    let replaced = reply
        .response
        .and_then(|response| response.body_mutation?.body);
    assert_eq!(replaced, Some(expected.into()));
    assert_eq!(
        Envoy::new(&picker).await.request(b"{\0}\0", None).await,
        Err(400)
    );
}

#[tokio::test]
async fn a_body_above_the_limit_gets_413_and_silent_connections_make_room() {
    let workers = workers(1).await;
    let picker = picker(
        &workers,
        &["limits.body_size = '1KiB'", "limits.connections = 4"],
    )
    .await;
    let connect = |_| tokio::net::TcpStream::connect(picker.running.listen());
    let request = async || {
        Envoy::new(&picker)
            .await
            .request(&[b' '; 1_025], None)
            .await
    };

    // Silent connections end by themselves after ten seconds, so a later response would prove nothing.
    let rejected = retry_if_late("the request gets a connection", async || {
        let _silent = futures_util::future::join_all((0..8).map(connect)).await;
        tokio::time::timeout(std::time::Duration::from_secs(9), request())
            .await
            .ok()
    })
    .await;
    assert_eq!(rejected, Err(413));
}

#[tokio::test]
async fn without_prefill_workers_transfer_fields_pass_only_if_they_are_allowed() {
    let workers = workers(1).await;
    let body = br#"{"kv_transfer_params":{"remote_kv_source":"evil"},"prompt":"hi"}"#;
    for is_allowed in [false, true] {
        let picker = picker(
            &workers,
            &[&format!("engines.allow_transfer_fields = {is_allowed}")],
        )
        .await;
        let mut envoy = Envoy::new(&picker).await;
        envoy.send(head(false)).await;
        envoy.send(Part::RequestBody(piece(body, true))).await;
        assert!(selected(&envoy.reply().await).is_ok());
        assert_eq!(
            String::from_utf8_lossy(&envoy.request_body().await).contains("evil"),
            is_allowed
        );
    }
}

#[tokio::test]
async fn envoy_is_told_to_remove_the_tenant_header() {
    let workers = workers(1).await;
    let picker = picker(&workers, &["tenant_header = 'x-team'"]).await;
    let mut envoy = Envoy::new(&picker).await;

    let head = headers(&[(":path", "/v1/completions"), ("x-team", "sales")], true);
    envoy.send(Part::RequestHeaders(head)).await;

    let (_, removed) = changed_headers(envoy.reply().await);
    assert!(removed.iter().any(|name| name == "x-team"), "{removed:?}");
}
