//! Real `llama-server`s in router mode, each with the models `a` and `b` in its folder.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde_json::json;

use crate::kit::*;

async fn router(flags: &[&str]) -> (Child, String) {
    let (tool, address) = (crate::tool("llama-cpp"), free_address().unwrap());
    let (dir, url) = (tempfile::tempdir().unwrap(), format!("http://{address}"));
    let models = dir.path().join("models");
    std::fs::create_dir(&models).unwrap();
    for name in ["a.gguf", "b.gguf"] {
        std::os::unix::fs::symlink(tool.join("smol.gguf"), models.join(name)).unwrap();
    }

    let mut command = Command::new(tool.join("bin/llama-server"));
    command.arg("--models-dir").arg(models).args(flags);
    command.args(["--metrics", "--port", &address.port().to_string()]);
    command
        .env("OMP_WAIT_POLICY", "passive")
        .env("LLAMA_CACHE", dir.path())
        .process_group(0);
    let mut child = Child::start("router", command, dir).unwrap();
    child.wait_for_ok(&format!("{url}/health")).await.unwrap();
    (child, url)
}

async fn command(url: &str, action: &str, model: &str) {
    let request = client().post(format!("{url}/models/{action}"));
    assert_eq!(status_of(request.json(&json!({"model": model}))).await, 200);

    let list = async || text_of(client().get(format!("{url}/v1/models"))).await.1;
    until_read("it is ready", list, |list| !list.contains("\"loading\"")).await;
}

async fn until_doctor(gateway: &Process, holds: impl Fn(&String) -> bool) -> String {
    let doctor = async || output_of(&mut covey(&["doctor", "--admin", &gateway.admin])).1;
    until_read("doctor", doctor, holds).await
}

/// Returns the status and the worker of a short request.
async fn ask(gateway: &Process, model: &str, number: usize) -> (u16, String) {
    let mut body = chat(model, number, 5);
    body["max_tokens"] = 2.into();
    let response = gateway.chat(&body).await;
    (
        response.status().as_u16(),
        header(&response, "x-covey-worker").to_owned(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_go_where_their_model_is_loaded() {
    let (_first, first) = router(&["--no-models-autoload"]).await;
    let (_second, second) = router(&["--no-models-autoload"]).await;
    command(&first, "load", "a").await;
    command(&second, "load", "b").await;

    let settings =
        Process::settings("gateway", &[first.clone(), second.clone()]).with(&[NO_MODELS]);
    let gateways = Process::members(&Mesh::new().unwrap(), 3, &settings).await;
    for gateway in &gateways {
        let is_known = |out: &String| {
            ["models: a;", "models: b;"]
                .iter()
                .all(|it| out.contains(it))
                && !out.contains("cannot be read")
        };
        assert!(!until_doctor(gateway, is_known).await.contains("--metrics"));

        for number in 0..8 {
            assert_eq!(ask(gateway, "a", number).await, (200, "w0".to_owned()));
            assert_eq!(ask(gateway, "b", number).await, (200, "w1".to_owned()));
        }
        let (_, list) = text_of(client().get(gateway.url("/v1/models"))).await;
        assert!(
            list.contains("llamacpp") && !list.contains(".gguf"),
            "{list}"
        );
    }

    // No request fails between the unloading and the next probe.
    command(&second, "load", "a").await;
    until_doctor(&gateways[0], |out| out.contains("models: a,b;")).await;
    command(&first, "unload", "a").await;
    let list = async || text_of(client().get(format!("{first}/v1/models"))).await.1;
    until_read("it is unloaded", list, |list| !list.contains("\"loaded\"")).await;
    for number in 0..8 {
        assert_eq!(ask(&gateways[0], "a", number).await, (200, "w1".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_request_loads_its_model() {
    let (_router, url) = router(&[]).await;
    let gateway = Process::at(&[url], &[NO_MODELS]).await;
    until_doctor(&gateway, |out| {
        out.contains("engine: llama.cpp router; models: a,b;")
    })
    .await;
    assert_eq!(ask(&gateway, "b", 0).await.0, 200);
}
