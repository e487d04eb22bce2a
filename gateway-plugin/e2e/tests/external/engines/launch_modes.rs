//! vLLM with two API servers, whose metrics have no start time, and without prefix caching.

use serde_json::{Value, json};

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::text(MODEL, 1);
    let options = Options {
        flags: &["--api-server-count=2", "--no-enable-prefix-caching"],
        has_default_reporting: true,
        ..Options::new(&model)
    };
    let mut engines = Engine::start_all(installation, &[options]).await;
    let setup = Setup {
        gateways: 3,
        tokenizer: None,
        endpoints: Endpoints::None,
        extra: &[],
    };
    let fleet = Fleet::start(&engines, setup).await;
    let gateway = &fleet.gateways[0];
    let run = |args: &[&str]| output_of(covey(args).args(["--admin", &gateway.admin]));

    let body = json!({"model": MODEL, "prompt": [1, 2, 3], "max_tokens": 4});
    assert_eq!(
        status_of(gateway.post("/v1/completions").json(&body)).await,
        200
    );

    for command in ["doctor", "status"] {
        let names_flag = |text: &String| text.contains("--enable-prefix-caching");
        report.progress(&until_read(command, async || run(&[command]).1, names_flag).await);
    }
    report.add("commands that name --enable-prefix-caching", 1.0, 2, &[]);

    // The grace period lets both owners scrape the counters of that request.
    assert_eq!(
        run(&["workers", "drain", "w0", "--grace=10s", "--wait"]).0,
        Some(0)
    );
    until_worker(
        &fleet,
        json!({"boot_id": "untracked", "incarnation": 1, "drained": true}),
    )
    .await;

    engines[0].terminate().await;
    engines[0].restart();
    engines[0].ready().await;
    until_worker(
        &fleet,
        json!({"boot_id": "untracked-1", "incarnation": 2, "drained": false, "up": true}),
    )
    .await;
    report.add(
        "gateways that count a restart without a start time once",
        1.0,
        setup.gateways,
        &[],
    );
}

/// Waits until every gateway shows the worker with these fields.
async fn until_worker(fleet: &Fleet, fields: Value) {
    let fields = fields.as_object().unwrap();
    for gateway in &fleet.gateways {
        let read = async || gateway.json("/mesh").await["workers"][0].clone();
        let has_fields = |worker: &Value| fields.iter().all(|(key, value)| worker[key] == *value);
        until_read("the worker's state", read, has_fields).await;
    }
}
