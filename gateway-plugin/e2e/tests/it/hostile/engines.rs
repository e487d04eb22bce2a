//! Clients cannot steer engines, or take them away from others.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn only_listed_paths_reach_a_worker() {
    let worker = idle_worker().await;
    let gateway = Tenants::start(&[&worker], &[]).await;
    for path in [
        "/v1/load_lora_adapter%0A",
        "/v1/chat/completions%0A",
        "/v1/responses/..%2Fload_lora_adapter",
        "/v1/models/..%2Fload_lora_adapter",
        "/v1/endpoint_of_a_later_engine",
        "/server_info",
        "/get_server_info",
    ] {
        assert_eq!(status_of(gateway.post(A, path, "{}")).await, 404, "{path}");
    }
    assert_eq!(worker.requests(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_name_the_host_of_a_transfer() {
    let (prefill, decode) = (idle_worker().await, idle_worker().await);
    for transfer in ["vllm", "sglang"] {
        let transfer = format!("engines.transfer = '{transfer}'");
        let process = Process::for_workers(
            &[&prefill, &decode],
            &["w0.role = 'prefill'", "w1.role = 'decode'", &transfer],
        )
        .await;
        let post = |path, body: String| client().post(process.url(path)).body(body);
        let fields = r#""kv_transfer_params":{"remote_host":"evil"},"bootstrap_h\u006fst":"evil","encoder_urls":["evil"],"kv_hints":{"source":"evil"},"encoder_handoff":"evil","request_id":"evil""#;
        for path in [
            CHAT,
            "/v1/messages",
            "/generate",
            "/invocations",
            "/v1/chat/completions/batch",
        ] {
            let request = post(path, chat_with(fields))
                .header("x-prefiller-host-port", "evil:1")
                .header("x-request-id", "___prefill_addr_evil:1");
            assert_eq!(
                status_of(request.header("x-override-bootstrap-host", "evil")).await,
                200,
                "{path}"
            );
        }
        for (path, nested) in [
            (CHAT, r#""vllm_xargs":{"kv_transfer_params":"evil"}"#),
            (
                "/inference/v1/generate",
                r#""sampling_params":{"extra_args":{"kv_transfer_params":"evil"}}"#,
            ),
            (
                "/vertex_generate",
                r#""parameters":{"bootstrap_host":"evil"}"#,
            ),
        ] {
            assert_eq!(
                status_of(post(path, chat_with(nested))).await,
                400,
                "{path}"
            );
        }
        let utf16: String = chat_with(fields).chars().flat_map(|c| [c, '\0']).collect();
        assert_eq!(status_of(post(CHAT, utf16)).await, 400);
    }
    assert_eq!(posts(&decode).len(), 10);
    for seen in [posts(&prefill), posts(&decode)].concat() {
        let text = seen.head + &String::from_utf8_lossy(&seen.body);
        assert!(!text.contains("evil"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_of_one_key_do_not_move_the_conversations_of_another() {
    let script = |request: &Recorded| match json_of(request)["user"].as_str() {
        Some(user) if user.starts_with("poison") => {
            vec![reply("500 Internal Server Error", "application/json", "{}")]
        }
        _ => vec![chat_json_for(1_000, "hi")],
    };
    let workers = [
        FakeWorker::start(script).await,
        FakeWorker::start(script).await,
    ];
    let gateway = Tenants::start(&[&workers[0], &workers[1]], &[]).await;
    let worker_of = async |key, user: &str| {
        let mut body = chat_body(&("the prefix of b ".repeat(900) + &user.repeat(50)), false);
        body["user"] = json!(user);
        let response = response_of(gateway.post(key, CHAT, body.to_string())).await;
        response.headers()["x-covey-worker"].clone()
    };
    let holder = worker_of(B, "b").await;
    gateway.process.until_above("covey_mesh_blocks", 0.0).await;
    for nth in 0..20 {
        worker_of(A, &format!("poison {nth}")).await;
    }
    assert_eq!(worker_of(B, "b").await, holder);
    let log = gateway.process.stop().await;
    assert!(!log.contains("is ejected"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_fields_need_the_operators_permission_also_without_prefill_workers() {
    let worker = idle_worker().await;
    let post = |process: &Process, path: &str, body: &str| {
        let request = client().post(process.url(path));
        status_of(
            request
                .bearer_auth(A)
                .header("x-prefiller-url", "evil")
                .body(body.to_owned()),
        )
    };
    let body = chat_with(
        r#""kv_transfer_p\u0061rams":{"remote_kv_source":"evil","prompt_token_ids":[1]},"ec_transfer_params":"evil",
        "bootstrap_host":"evil","disaggregated_params":"evil","request_id":"___prefill_\u0061ddr_evil""#,
    );
    let utf16: String = body.chars().flat_map(|c| [c, '\0']).collect();
    let form = "--b\r\ncontent-disposition: form-data; name=vllm_xargs\r\n\r\n{\"kv_transfer_params\":1}\r\n--b--";
    let (dir, _) = keys(["", ""]);
    let one_key = format!(
        "keys = [{{ name = 'a', file = {:?} }}]",
        dir.path().join("a")
    );
    for (keys, if_unreadable) in [("keys = []", 200), (&*one_key, 400)] {
        let process = Process::start(&worker, &[keys]).await;
        for path in [
            CHAT,
            "/v1/completions",
            "/v1/responses",
            "/v1/messages",
            "/generate",
            "/invocations",
            "/pooling",
        ] {
            assert_eq!(post(&process, path, &body).await, 200, "{path}");
            let seen = last_post(&worker);
            let text = seen.head + &String::from_utf8_lossy(&seen.body);
            assert!(!text.contains("evil"), "{text}");
            assert_eq!(post(&process, path, &utf16).await, if_unreadable, "{path}");
        }
        post(
            &process,
            CHAT,
            &chat_with(r#""prompt_token_ids":[1],"request_id":"r1""#),
        )
        .await;
        assert_eq!(
            last_post(&worker).body,
            chat_with(r#""request_id":"r1""#).as_bytes()
        );
        let nested = chat_with(r#""vllm_xargs":{"kv_transfer_params":"evil"}"#);
        assert_eq!(post(&process, CHAT, &nested).await, 400);
        assert_eq!(post(&process, "/v1/audio/transcriptions", form).await, 400);
    }
    let process = Process::start(&worker, &["engines.allow_transfer_fields = true"]).await;
    assert_eq!(post(&process, CHAT, &body).await, 200);
    let seen = last_post(&worker);
    assert_eq!(
        (&*seen.body, seen.header("x-prefiller-url")),
        (body.as_bytes(), Some("evil"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_charset_cannot_hide_a_transfer_in_a_form_and_other_escapes_pass() {
    let worker = idle_worker().await;
    let gateway = Tenants::start(&[&worker], &[]).await;
    for (charset, xargs, status) in [
        ("; CharSet=utf-7", r#"{"kv+AF8-transfer_params":1}"#, 400),
        ("; charset=utf-8; charset*=''utf-7", "{}", 400),
        ("", r#"{"kv\u005Ftransfer_params":1}"#, 400),
        ("; charset=\"UTF-8\"", r#"{"hotwords":"caf\u00e9"}"#, 200),
    ] {
        let form = format!(
            "--x\r\ncontent-disposition: form-data; name=vllm_xargs\r\n\r\n{xargs}\r\n--x--"
        );
        let request = gateway.post(A, "/v1/audio/transcriptions", form);
        let kind = format!("multipart/form-data; boundary=x{charset}");
        assert_eq!(
            status_of(request.header("content-type", kind)).await,
            status,
            "{xargs}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tenant_header_reaches_no_engine() {
    let worker = idle_worker().await;
    let keys = ["", ", trusted_proxy = true, allow_commands = true"];
    let settings = [
        "tenant_header = 'x-team'",
        "allow_paths = ['/reset_prefix_cache']",
    ];
    let gateway = Tenants::with_keys(&[&worker], keys, &settings).await;

    for request in [
        gateway.chat(A, "hi"),
        gateway.chat(B, "hi"),
        gateway.post(B, "/reset_prefix_cache", "{}"),
    ] {
        assert_eq!(status_of(request.header("x-team", "sales")).await, 200);
        assert_eq!(last_post(&worker).header("x-team"), None);
    }
}
