//! A rolling restart of two engines under load. Nothing tells the gateways about it.

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::text(MODEL, 1);
    let mut engines = Engine::start_all(installation, &[Options::new(&model); 2]).await;
    let setup = Setup {
        gateways: 2,
        tokenizer: None,
        endpoints: Endpoints::Reported,
        extra: &[],
    };
    let fleet = Fleet::start(&engines, setup).await;
    let load = Load::start(&[&fleet.gateways[0], &fleet.gateways[1]], MODEL, 12, 200);
    for engine in &mut engines {
        load.advance(24).await;
        engine.terminate().await;
        report.progress("an engine has ended, and starts again");
        engine.restart();
        engine.ready().await;
        for gateway in &fleet.gateways {
            let is_up = |it: &serde_json::Value| {
                it["workers"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|it| it["up"] == true)
            };
            until_read("it is up", async || gateway.json("/mesh").await, is_up).await;
        }
    }
    load.advance(24).await;
    let mut tally = load.stop().await;
    for gateway in &fleet.gateways {
        let retries = gateway.metric("covey_gateway_retries_total").await;
        report.progress(&format!("a gateway has made {retries} retries"));
    }
    tally
        .failures
        .extend(vec!["a stream was cut off".to_owned(); tally.cut_off]);
    let total = tally.served + tally.failures.len();
    report.add(
        "requests that succeed during a rolling restart",
        1.0,
        total,
        &tally.failures,
    );
}
