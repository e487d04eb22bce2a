//! The CPU time that open dashboards cost a gateway. Only on Linux does a gateway report its CPU time.

use std::time::Duration;

use tokio::task::JoinHandle;

use crate::kit::*;

/// Returns the share of a core that the process uses during `window` while `pages` read its snapshots.
async fn share(process: &Process, pages: usize, window: Duration) -> f64 {
    let readers: Vec<JoinHandle<()>> = (0..pages)
        .map(|_| {
            let url = process.admin_url("/api/snapshots");
            tokio::spawn(async move {
                let mut stream = response_of(client().get(url)).await;
                while let Ok(Some(_)) = stream.chunk().await {}
            })
        })
        .collect();
    // The cost of connecting is not measured.
    let_run(Duration::from_secs(1)).await;
    let before = process.metric("process_cpu_seconds_total").await;
    let_run(window).await;
    let used = process.metric("process_cpu_seconds_total").await - before;
    readers.iter().for_each(JoinHandle::abort);
    used / window.as_secs_f64()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_page_costs_less_than_a_hundredth_of_a_core_and_twenty_less_than_a_twentieth() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateways = Process::members(&mesh, 3, &Process::settings("gateway", &[worker.url()])).await;
    let first = &gateways[0];
    let_run(Duration::from_secs(4)).await;
    let window = Duration::from_secs(5);
    // Other processes affect the measurement, so there are three attempts.
    for nth in 1.. {
        let (none, one) = (share(first, 0, window).await, share(first, 1, window).await);
        let twenty = share(first, 20, window).await;
        let shares = format!(
            "of a core: {none:.4} without a page, {one:.4} with one, {twenty:.4} with twenty"
        );
        eprintln!("{shares}");
        if one - none < 0.01 && twenty - none < 0.05 {
            break;
        }
        assert!(nth < 3, "{shares}");
    }
}
