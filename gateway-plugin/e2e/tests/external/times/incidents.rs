//! How long a deployment mistake goes unreported.

use covey_status::Serving;

use super::{judge, time};
use crate::kit::deployment::{Deployment, engines, redeploy};
use crate::kit::*;

const LIMIT_S: u64 = 60;

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_engine_flag_is_reported() {
    for (flag, verdict, kind) in [
        ("--model=renamed", Serving::Outage, "requests_failing"),
        ("--decode-step-ms=96", Serving::Slow, "slowdown"),
    ] {
        let (mut engines, urls) = engines("").await;
        let deployment = Deployment::serving(&urls).await;

        redeploy(&mut engines, flag).await;
        judge(
            flag,
            time(deployment.incident(verdict, kind)).await,
            LIMIT_S,
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_api_keys_are_reported() {
    for restarts in [false, true] {
        let (_engines, urls) = engines("").await;
        let mut deployment = Deployment::serving(&urls).await;

        deployment.replace_key_files();
        let what = if restarts {
            deployment.restart_into_failures().await;
            "new keys after a restart"
        } else {
            for gateway in &deployment.gateways {
                gateway.signal(Signal::HUP);
            }
            "new keys after a reload"
        };

        let outage = deployment.incident(Serving::Outage, "requests_failing");
        judge(what, time(outage).await, LIMIT_S);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_worker_is_reported() {
    for (response, defect) in [
        (empty_stream(), "empty responses"),
        (bad_request(), "status 400"),
    ] {
        let workers = FakeWorker::fleet(&[MODEL; 4]).await;
        let mut deployment = Deployment::serving(&urls(&workers)).await;

        deployment.break_worker(&workers[2], response);
        judge(
            defect,
            time(deployment.until_worker_fails("w2", defect)).await,
            LIMIT_S,
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_loop_is_reported() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;

    judge(
        "crash loop",
        time(deployment.crash_loop(&mut engines[1])).await,
        LIMIT_S,
    );
}
