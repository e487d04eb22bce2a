//! `covey-live idle`: measures the overhead of an idle or lightly loaded mesh on its gateways and workers.
//!
//! Admin ports are not polled during the measurement, because that would add load. Linux counts UDP datagrams per
//! network namespace, so the datagram rate includes traffic from other programs.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use covey_testbed::fleet::MeshPage;
use covey_testbed::launch::{self, Gateway, Mesh, Settings, Wait};
use covey_testbed::{command, interruptible, up_to};
use covey_worker::stub::StubWorkers;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::costs::{self, Cost, CostArgs, Costs};
use super::streaming_chat::Chat;

const TOKEN_INTERVAL: Duration = Duration::from_millis(10);

/// Arguments of `covey-live idle`.
#[derive(Args, Clone, Debug)]
pub(crate) struct IdleArgs {
    /// Number of gateways
    #[arg(long, default_value_t = 4, value_parser = up_to(256))]
    gateways: usize,
    /// Number of workers. Each gateway lists all of them
    #[arg(long, default_value_t = 2, value_parser = up_to(4_000))]
    workers: usize,
    /// Total requests per second across all gateways. Each has a 5 kB prompt and 20 streamed tokens
    #[arg(long, value_parser = up_to(1_000))]
    requests_per_s: Option<usize>,
    /// Warm-up time in seconds. Gateways start to compress their history after 30 s
    #[arg(long, default_value_t = 30)]
    warm_up_s: u64,
    #[command(flatten)]
    costs: CostArgs,
}

/// Measures a mesh of each gateway binary in turn, and prints the results.
///
/// # Errors
/// If a gateway does not become ready, is not connected to all its peers, or fails a request.
pub(super) async fn run(args: &IdleArgs) -> Result<ExitCode> {
    costs::prepare()?;
    let mut results = Vec::new();
    for (name, program) in args.costs.programs()? {
        let values = interruptible(measure(args, name, &program)).await?;
        results.push(Costs { name, values });
    }
    args.costs.finish(&results)
}

/// Starts a mesh of `program` gateways, lets it warm up, and returns the average costs per gateway and per worker.
async fn measure(args: &IdleArgs, name: &'static str, program: &Path) -> Result<Vec<Cost>> {
    let workers = StubWorkers::start(covey_testbed::MODEL, args.workers, TOKEN_INTERVAL)
        .await
        .context("cannot bind a worker's listener")?;

    let mesh = Mesh::new()?;
    let mut gateways = Vec::new();
    eprintln!("{name}: starting {} gateways", args.gateways);
    for index in 0..args.gateways {
        let gateway_name = format!("{name}-{index}");
        let settings =
            Settings::new("gateway", &workers.urls).with(&[&mesh.add_member(&gateway_name)]);
        let mut gateway = Gateway::start(&gateway_name, command(program), &settings)?;
        gateway.ready().await?;
        gateways.push(gateway);
    }
    wait_until_linked(&mut gateways).await?;
    sleep(Duration::from_secs(args.warm_up_s)).await;

    let before = Totals::read(&gateways, &workers)?;
    let (sent, ()) = tokio::join!(send(args, &gateways), sleep(args.costs.duration()));
    sent.context("a request failed")?;
    let after = Totals::read(&gateways, &workers)?;
    let kib = gateways.iter().map(|gateway| gateway.child.resident_kib());
    let mib = kib.sum::<Result<f64>>()? / 1_024.0 / args.gateways as f64;

    // Check the links again, because a disconnected mesh would look misleadingly cheap.
    wait_until_linked(&mut gateways).await?;

    let seconds = (after.at - before.at).as_secs_f64();
    let gateway_seconds = args.gateways as f64 * seconds;
    let worker_seconds = args.workers as f64 * seconds;
    let millicores = (after.cpu_s - before.cpu_s) * 1e3 / gateway_seconds;
    let datagrams = (after.datagrams - before.datagrams) as f64 / gateway_seconds;
    let probes = (after.probes - before.probes) as f64 / worker_seconds;
    let reads = (after.metrics_reads - before.metrics_reads) as f64 / worker_seconds;
    let logs: String = gateways.iter().map(|gateway| gateway.child.log()).collect();
    let workers_down = reported_down(&logs) as f64;

    Ok(vec![
        Cost::new("millicores", "gateway: CPU, millicores", millicores),
        Cost::new("resident_mib", "gateway: memory, MiB", mib),
        Cost::new("datagrams_per_s", "gateway: sent datagrams/s", datagrams),
        Cost::new("probes_per_s", "worker: probes/s", probes),
        Cost::new("metrics_reads_per_s", "worker: metrics scrapes/s", reads),
        Cost::new(
            "workers_down",
            "workers wrongly reported down",
            workers_down,
        ),
    ])
}

/// Waits until each gateway has links to all others.
async fn wait_until_linked(gateways: &mut [Gateway]) -> Result<()> {
    let peers = gateways.len() - 1;
    for gateway in gateways {
        let url = format!("http://{}/mesh", gateway.admin);
        gateway
            .child
            .wait_for_response(Wait::DEFAULT, &url, |_, body| {
                linked_peers(body) == Some(peers)
            })
            .await?;
    }
    Ok(())
}

/// Counts the connected peers in the body of a `/mesh` response.
fn linked_peers(body: &str) -> Option<usize> {
    let page: MeshPage = serde_json::from_str(body).ok()?;
    Some(page.status.peers.iter().filter(|peer| peer.linked).count())
}

/// Sends evenly spaced requests for the duration of the measurement, round-robin across the gateways.
async fn send(args: &IdleArgs, gateways: &[Gateway]) -> reqwest::Result<()> {
    let http = launch::http().build()?;
    let rate = args.requests_per_s.unwrap_or(0);
    let count = rate * args.costs.duration().as_secs() as usize;

    let requests = (0..count).map(async |number| {
        sleep(Duration::from_secs(number as u64) / rate as u32).await;

        let chat = Chat {
            number,
            prompt_bytes: 5_000,
            output_tokens: 20,
        };
        let gateway = &gateways[number % gateways.len()];
        let response = chat.send(&http, gateway.listen).await?;
        response.bytes().await.map(drop)
    });
    try_join_all(requests).await?;
    Ok(())
}

/// A snapshot of cumulative counters, summed over all gateways or all workers.
struct Totals {
    at: Instant,
    cpu_s: f64,
    datagrams: u64,
    probes: u64,
    metrics_reads: u64,
}

impl Totals {
    fn read(gateways: &[Gateway], workers: &StubWorkers) -> Result<Self> {
        let snmp = std::fs::read_to_string("/proc/net/snmp").unwrap_or_default();
        Ok(Self {
            at: Instant::now(),
            datagrams: sent_datagrams(&snmp).context("/proc/net/snmp does not count datagrams")?,
            probes: workers.probes(),
            metrics_reads: workers.metrics_reads(),
            cpu_s: gateways
                .iter()
                .filter_map(|gateway| gateway.child.cpu_s())
                .sum(),
        })
    }
}

/// Parses the number of UDP datagrams sent from the contents of `/proc/net/snmp`.
fn sent_datagrams(snmp: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:"));
    let names = lines.next()?.split(' ');
    let values = lines.next()?.split(' ');
    let (_, count) = names
        .zip(values)
        .find(|(name, _)| *name == "OutDatagrams")?;
    count.parse().ok()
}

/// Counts the workers that were ever reported down. Uses the logs, because metrics would miss brief outages.
fn reported_down(logs: &str) -> usize {
    let lines = logs.lines().filter(|line| line.contains("worker is down"));
    let workers = lines.map(|line| line.split(' ').find(|field| field.starts_with("worker=")));
    workers.collect::<BTreeSet<_>>().len()
}
