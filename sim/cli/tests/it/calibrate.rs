//! `covey-sim calibrate` over HTTP. Its accuracy depends on the machine here, so unit tests check that in virtual time.

use std::path::Path;

use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_testbed::launch::Engine;
use tokio::process::Command;

/// Returns the exit code, standard output and standard error.
async fn calibrate(args: &[&str]) -> (Option<i32>, [String; 2]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    let output = command.arg("calibrate").args(args).output().await.unwrap();
    let texts = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    (output.status.code(), texts)
}

#[tokio::test]
async fn the_table_is_a_scenario_with_the_cache_of_one_rank() {
    let worker = Engine::start(
        &["--cache-tokens=2048\n--max-model-len=1024\n--data-parallel-size=2"],
        |_| (),
    )
    .await
    .unwrap();
    let (code, [table, errors]) = calibrate(&[&(worker.url() + "/v1/")]).await;
    assert_eq!(code, Some(0), "{errors}");
    assert!(table.contains("\ncache_tokens = 2_048\n"), "{table}");
    Scenario::parse(&table, Path::new("table"), Overrides::default()).unwrap();
}

#[tokio::test]
async fn a_failure_names_its_cause_and_prints_no_table() {
    let worker = Engine::start(&[], |_| ()).await.unwrap();
    let url = worker.url();
    for (args, cause) in [
        (&["localhost:8000"][..], "is not a URL"),
        (&[&url, "--model=other"], "status 404"),
        (&[&url, "--duration=1ms"], "a longer --duration"),
    ] {
        let (code, [table, errors]) = calibrate(args).await;
        assert_eq!((code, &*table), (Some(2), ""));
        assert!(errors.contains(cause), "{errors}");
    }
}
