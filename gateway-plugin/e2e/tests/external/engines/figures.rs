//! The dashboard's figures against what a client has sent to two real engines and received. Needs Chromium.

use std::process::Command;

use super::engine::Engine;
use super::installation::{Installation, Options};
use super::model::{Model, OTHER_MODEL};
use super::report::Report;
use crate::kit::*;

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let models = [Model::text(MODEL, 1), Model::text(OTHER_MODEL, 2)];
    let engines = Engine::start_all(installation, &models.each_ref().map(Options::new)).await;
    let urls: Vec<_> = engines.iter().map(Engine::url).collect();

    let mut test = Command::new("node");
    test.args(["--test", "e2e/figures.mjs"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../dashboard"))
        .env("ENGINES", urls.join(","))
        .env("GATEWAY_BINARY", covey(&[]).get_program());
    let output = test.output().expect("Node.js should be installed");

    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    report.progress(&text);
    let failure = (!output.status.success()).then_some(text);
    report.add(
        "dashboards whose figures are those of the client",
        1.0,
        1,
        failure.as_slice(),
    );
}
