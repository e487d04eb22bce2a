//! A disabled worker stays out of service until an operator enables it (I25).

use crate::kit::*;

async fn assert_avoided(gateway: &Process, worker: &FakeWorker) {
    let before = worker.state().accepted;
    for number in 0..12 {
        assert_eq!(gateway.chat(&chat(MODEL, number, 100)).await.status(), 200);
    }
    assert_eq!(worker.state().accepted, before);
}

async fn incarnation(gateway: &Process) -> u64 {
    gateway.json("/mesh").await["workers"][0]["incarnation"]
        .as_u64()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_worker_stays_out_through_engine_restarts_and_a_power_cycle() {
    let workers = FakeWorker::fleet(&[MODEL, MODEL]).await;
    let mesh = Mesh::new().unwrap();
    let settings =
        Process::settings("gateway", &urls(&workers)).with(&[FAST_PROBES, "state_dir = 'state'"]);
    let mut gateways = Process::members(&mesh, 2, &settings).await;

    let reply = workers_command(&gateways[0], &["disable", "w0"]);
    assert!(
        reply.starts_with("w0 is disabled") && !reply.contains("warning"),
        "{reply}"
    );
    until_worker_is(&gateways[1], "w0", "disabled").await;
    assert!(workers_command(&gateways[1], &["add", "w0"]).contains("warning: it is disabled"));

    let before = incarnation(&gateways[1]).await;
    workers[0].state().start_time = "1.9e9";
    until_read(
        "the restart",
        async || incarnation(&gateways[1]).await,
        |now| *now > before,
    )
    .await;
    assert_avoided(&gateways[1], &workers[0]).await;

    // Only the gateway that took the command is certain to have saved it.
    gateways.iter_mut().for_each(|gateway| gateway.child.kill());
    workers[0].state().start_time = "2.0e9";
    gateways[0].child.restart().unwrap();
    gateways[0].listening().await;
    gateways[0].started().await;
    assert_avoided(&gateways[0], &workers[0]).await;

    assert_eq!(
        workers_command(&gateways[0], &["enable", "w0"]),
        "w0 is enabled\n"
    );
    until_worker_is(&gateways[0], "w0", "up").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_worker_stays_out_after_a_gap_in_which_its_record_was_removed() {
    let workers = FakeWorker::fleet(&[MODEL, MODEL]).await;
    let settings =
        |count| Process::settings("gateway", &urls(&workers[..count])).with(&[FAST_PROBES]);
    let gateway = Process::launch(covey(&[]), &settings(2)).await;
    workers_command(&gateway, &["disable", "w1", "--wait"]);

    gateway.reload_with(&settings(1)).await;
    workers_command(&gateway, &["remove", "w1"]);
    assert!(
        workers_command(&gateway, &["list"])
            .contains("w1 is disabled, and this gateway does not list it")
    );

    gateway.reload_with(&settings(2)).await;
    until_read(
        "the worker is back",
        async || gateway.json("/mesh").await,
        |page| page["workers"][1]["ineligible"] == "disabled" && page["workers"][1]["up"] == true,
    )
    .await;
    assert_avoided(&gateway, &workers[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_was_never_up_can_be_disabled_but_a_typo_cannot() {
    let workers = FakeWorker::fleet(&[MODEL]).await;
    let dead = format!("http://{}", free_address().unwrap());
    let gateway = Process::at(&[workers[0].url(), dead], &["w1.data_parallel = 2"]).await;

    workers_command(&gateway, &["disable", "w1"]);
    until_worker_is(&gateway, "w1#1", "disabled").await;
    for (command, worker, error) in [
        ("disable", "w2", "no worker"),
        ("enable", "w1#1", "enable w1 instead"),
    ] {
        let (code, _, err) = output_of(&mut covey(&[
            "workers",
            command,
            worker,
            "--admin",
            &gateway.admin,
        ]));
        assert!(code == Some(2) && err.contains(error), "{err}");
    }
}
