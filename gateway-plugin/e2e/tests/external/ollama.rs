//! Real Ollama servers with default settings and a real model: `make check-ollama`.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use serde_json::Value;

use crate::kit::*;

const ORIGIN: &str = "https://chat.example.com";

struct Ollama {
    server: Child,
    url: String,
}

impl Ollama {
    async fn start() -> Self {
        let url = format!("http://{}", free_address().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let mut command = Self::command(&url, "serve");
        command
            .env("HOME", dir.path())
            .env("OMP_WAIT_POLICY", "passive")
            .process_group(0);

        let mut server = Child::start("ollama", command, dir).unwrap();
        server
            .wait_for_ok(&format!("{url}/api/version"))
            .await
            .unwrap();
        Self { server, url }
    }

    fn command(url: &str, action: &str) -> Command {
        let mut command = Command::new(crate::tool("ollama").join("bin/ollama"));
        command
            .arg(action)
            .env("OLLAMA_HOST", url)
            .env("OLLAMA_NO_CLOUD", "1");
        command
    }

    /// Imports the model under the name `Smol:latest`.
    fn create_model(&self) {
        let file = self.server.path("Modelfile");
        let weights = crate::tool("llama-cpp").join("smol.gguf");
        std::fs::write(&file, format!("FROM {}\n", weights.display())).unwrap();

        let mut command = Self::command(&self.url, "create");
        command
            .args(["Smol", "--file"])
            .arg(file)
            .env("HOME", self.server.path(""));
        let (code, _, errors) = output_of(&mut command);
        assert_eq!(code, Some(0), "{errors}");
    }
}

fn question(model: &str, number: usize) -> Value {
    let mut body = chat(model, number, 100);
    body["max_tokens"] = 2.into();
    body
}

async fn until_doctor(gateway: &Process, holds: impl Fn(&String) -> bool) -> String {
    let doctor = async || output_of(&mut covey(&["doctor", "--admin", &gateway.admin])).1;
    until_read("doctor", doctor, holds).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_answers_as_ollama_does() {
    let ollama = Ollama::start().await;
    let origins = format!("cors_origins = ['{ORIGIN}']");
    let gateway = Process::at(std::slice::from_ref(&ollama.url), &[NO_MODELS, &origins]).await;
    let statuses = async |model: &str| {
        let direct = client().post(format!("{}{CHAT}", ollama.url));
        let direct = status_of(direct.json(&question(model, 0))).await;
        (
            direct,
            status_of(gateway.post(CHAT).json(&question(model, 0))).await,
        )
    };

    let out = until_doctor(&gateway, |out| out.contains("has no model to serve")).await;
    assert!(!out.contains("/v1/models of the worker"), "{out}");
    assert_eq!(
        status_of(client().get(gateway.url("/v1/models"))).await,
        200
    );
    assert_eq!(statuses("smol").await, (404, 404));

    ollama.create_model();
    for name in [
        "smol",
        "Smol:latest",
        "SMOL:LATEST",
        "library/smol",
        "registry.ollama.ai/library/smol",
    ] {
        assert_eq!(statuses(name).await, (200, 200), "{name}");
    }
    for name in ["smol:1b", "me/smol"] {
        assert_eq!(statuses(name).await, (404, 404), "{name}");
    }

    let request = gateway.post(CHAT).header("origin", ORIGIN);
    let response = response_of(request.json(&question("smol", 0))).await;
    assert_eq!(
        (
            response.status().as_u16(),
            header(&response, "access-control-allow-origin")
        ),
        (200, ORIGIN)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn prompts_return_to_their_server_through_any_gateway_and_an_empty_server_gets_none() {
    let servers = [
        Ollama::start().await,
        Ollama::start().await,
        Ollama::start().await,
    ];
    servers[..2].iter().for_each(Ollama::create_model);
    let urls = servers.each_ref().map(|server| server.url.clone());
    let settings = Process::settings("gateway", &urls).with(&[NO_MODELS]);
    let gateways = Process::members(&Mesh::new().unwrap(), 3, &settings).await;
    for gateway in &gateways {
        until_doctor(gateway, |out| {
            out.matches("models: Smol:latest").count() == 2 && out.contains("no model to serve")
        })
        .await;
    }

    let mut workers = [Vec::new(), Vec::new()];
    for (gateway, name) in gateways.iter().zip(["Smol:latest", "smol", "SMOL"]) {
        for (number, workers) in workers.iter_mut().enumerate() {
            let response = gateway.chat(&question(name, number)).await;
            assert_eq!(response.status(), 200);
            workers.push(header(&response, "x-covey-worker").to_owned());
        }
    }
    workers.sort();
    assert_eq!(workers, [["w0"; 3], ["w1"; 3]]);
}
