//! `covey-sim live idle`: what a mesh with few or no requests costs its gateways and its workers.
//!
//! No admin port is read during the measurement, because that would cause work. Linux counts datagrams only for a whole
//! network namespace, so those of other programs are included.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::costs::{self, Cost, CostArgs, Costs};
use super::fleet::MeshPage;
use super::streaming_chat::Chat;
use super::{command, interruptible, up_to};
use crate::launch::{self, Gateway, Mesh, Settings, Wait};
use covey_worker::stub::StubWorkers;

const TOKEN_INTERVAL: Duration = Duration::from_millis(10);

/// Arguments of `covey-sim live idle`.
#[derive(Args, Clone, Debug)]
pub struct IdleArgs {
    /// Number of gateways
    #[arg(long, default_value_t = 4, value_parser = up_to(256))]
    gateways: usize,
    /// Number of workers. Each gateway lists all of them
    #[arg(long, default_value_t = 2, value_parser = up_to(4_000))]
    workers: usize,
    /// Requests per second of all gateways together, each with 5 kB and 20 streamed tokens
    #[arg(long, value_parser = up_to(1_000))]
    requests_per_s: Option<usize>,
    /// Seconds before the measurement. Gateways start to compress their history after 30 s
    #[arg(long, default_value_t = 30)]
    warm_up_s: u64,
    #[command(flatten)]
    costs: CostArgs,
}

/// Measures one mesh after the other, and prints the results.
///
/// # Errors
/// If a gateway does not become ready, lacks a link to another one, or fails a request.
pub async fn run(args: &IdleArgs) -> Result<ExitCode, String> {
    costs::prepare()?;
    let mut all = Vec::new();
    for (name, program) in args.costs.programs()? {
        let values = interruptible(measure(args, name, &program)).await?;
        all.push(Costs { name, values });
    }
    args.costs.finish(&all)
}

async fn measure(args: &IdleArgs, name: &'static str, program: &Path) -> Result<Vec<Cost>, String> {
    let workers = StubWorkers::start(super::MODEL, args.workers, TOKEN_INTERVAL)
        .await
        .map_err(|error| format!("a worker cannot listen: {error}"))?;
    let (mesh, mut gateways) = (Mesh::new()?, Vec::new());
    eprintln!("{name}: starting {} gateways", args.gateways);
    for index in 0..args.gateways {
        let member = format!("{name}-{index}");
        let settings = Settings::new("gateway", &workers.urls).with(&[&mesh.member(&member)]);
        let mut gateway = Gateway::start(&member, command(program), &settings)?;
        gateway.ready().await?;
        gateways.push(gateway);
    }
    until_linked(&mut gateways).await?;
    sleep(Duration::from_secs(args.warm_up_s)).await;

    let before = Totals::read(&gateways, &workers)?;
    let (sent, ()) = tokio::join!(send(args, &gateways), sleep(args.costs.duration()));
    sent.map_err(|why| format!("a request has failed: {why}"))?;
    let after = Totals::read(&gateways, &workers)?;
    let kib = gateways.iter().map(|it| it.child.resident_kib());
    let mib = kib.sum::<Result<f64, _>>()? / 1_024.0 / args.gateways as f64;
    // A mesh that has fallen apart would be cheap.
    until_linked(&mut gateways).await?;

    let seconds = (after.at - before.at).as_secs_f64();
    let (gateway_s, worker_s) = (
        args.gateways as f64 * seconds,
        args.workers as f64 * seconds,
    );
    let cpu = (after.cpu_s - before.cpu_s) * 1e3 / gateway_s;
    let datagrams = (after.datagrams - before.datagrams) as f64 / gateway_s;
    let probes = (after.probes - before.probes) as f64 / worker_s;
    let reads = (after.metrics_reads - before.metrics_reads) as f64 / worker_s;
    let logs: String = gateways.iter().map(|it| it.child.log()).collect();
    let down = reported_down(&logs) as f64;
    Ok(vec![
        Cost::new("millicores", "gateway: CPU, millicores", cpu),
        Cost::new("resident_mib", "gateway: memory, MiB", mib),
        Cost::new("datagrams_per_s", "gateway: sent datagrams/s", datagrams),
        Cost::new("probes_per_s", "worker: probes/s", probes),
        Cost::new("metrics_reads_per_s", "worker: reads of metrics/s", reads),
        Cost::new("workers_down", "workers wrongly reported down", down),
    ])
}

/// Waits until each gateway has links to all others.
async fn until_linked(gateways: &mut [Gateway]) -> Result<(), String> {
    let others = gateways.len() - 1;
    let has_all = |_, text: &str| {
        serde_json::from_str::<MeshPage>(text)
            .is_ok_and(|page| page.status.peers.iter().filter(|it| it.linked).count() == others)
    };
    for gateway in gateways {
        let url = format!("http://{}/mesh", gateway.admin);
        gateway
            .child
            .until_page(Wait::DEFAULT, &url, has_all)
            .await?;
    }
    Ok(())
}

/// Sends requests at equal intervals, to the gateways in round robin.
async fn send(args: &IdleArgs, gateways: &[Gateway]) -> reqwest::Result<()> {
    let (http, rate) = (launch::http().build()?, args.requests_per_s.unwrap_or(0));
    let send = async |number: usize| {
        sleep(Duration::from_secs(number as u64) / rate as u32).await;
        let chat = Chat {
            number,
            prompt_bytes: 5_000,
            output_tokens: 20,
        };
        let response = chat.send(&http, gateways[number % gateways.len()].listen);
        response.await?.bytes().await.map(drop)
    };
    let count = rate * args.costs.duration().as_secs() as usize;
    try_join_all((0..count).map(send)).await.map(drop)
}

/// Counters of all gateways and workers.
struct Totals {
    at: Instant,
    cpu_s: f64,
    datagrams: u64,
    probes: u64,
    metrics_reads: u64,
}

impl Totals {
    fn read(gateways: &[Gateway], workers: &StubWorkers) -> Result<Self, String> {
        let snmp = std::fs::read_to_string("/proc/net/snmp").unwrap_or_default();
        Ok(Self {
            at: Instant::now(),
            datagrams: sent_datagrams(&snmp).ok_or("/proc/net/snmp does not count datagrams")?,
            probes: workers.probes(),
            metrics_reads: workers.metrics_reads(),
            cpu_s: gateways.iter().filter_map(|it| it.child.cpu_s()).sum(),
        })
    }
}

fn sent_datagrams(snmp: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:"));
    let mut fields = lines.next()?.split(' ').zip(lines.next()?.split(' '));
    let (_, count) = fields.find(|(name, _)| *name == "OutDatagrams")?;
    count.parse().ok()
}

/// Returns the number of workers that were down at some time. Unlike metrics, logs also show short periods.
fn reported_down(logs: &str) -> usize {
    let lines = logs.lines().filter(|line| line.contains("worker is down"));
    let workers = lines.map(|line| line.split(' ').find(|it| it.starts_with("worker=")));
    workers.collect::<BTreeSet<_>>().len()
}
