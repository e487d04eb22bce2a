//! Keeps a simulation within the memory that this process may use. Otherwise, it would be killed without a word.

use anyhow::{Result, bail};
use bytesize::ByteSize;
use covey_simulator::scenario::file::Scenario;
use rustix::process::{Resource, getrlimit};
use sysinfo::{MemoryRefreshKind, Pid, ProcessesToUpdate, RefreshKind, System};

// These constants are fitted to the peak memory of idle runs with up to 96 gateways and 1,024 workers. Traffic adds more.
const BYTES_PER_GATEWAY: u64 = 3_000_000;
const BYTES_PER_GATEWAY_AND_WORKER: u64 = 12_000;
const BYTES_PER_GATEWAY_AND_PEER: u64 = 25_000;
const BYTES_PER_CACHE_BLOCK: u64 = 40;

/// Refuses scenarios of which not even one run fits into memory. If few runs fit, no more of them run in parallel.
pub(super) fn fit_runs<'a>(scenarios: impl Iterator<Item = &'a Scenario>) -> Result<()> {
    let measured = scenarios.filter(|scenario| !scenario.is_protocol_test);
    let Some(largest) = measured.max_by_key(|scenario| run_bytes(scenario)) else {
        return Ok(());
    };
    let needed = run_bytes(largest);
    let limit = limit_bytes();

    if needed > limit {
        bail!(
            "simulating {} gateways with {} workers takes at least {}, but this process can use only {}; use fewer \
             gateways or workers",
            largest.plan.nodes,
            largest.plan.workers,
            ByteSize(needed).display().si(),
            ByteSize(limit).display().si(),
        );
    }

    let runs = (limit / needed.max(1)) as usize;
    if runs < std::thread::available_parallelism()?.get() {
        rayon::ThreadPoolBuilder::new()
            .num_threads(runs)
            .build_global()?;
    }
    Ok(())
}

/// Estimates the memory that one run of the scenario's largest method needs before any traffic.
fn run_bytes(scenario: &Scenario) -> u64 {
    let plan = &scenario.plan;
    let groups = plan.groups();
    let cache_tokens: u64 = groups
        .iter()
        .map(|group| group.workers as u64 * group.cache_tokens)
        .sum();

    let gateways = plan.nodes as u64;
    let mut gateway_bytes = 0;
    if scenario
        .methods
        .iter()
        .any(|method| method.policy().is_some())
    {
        gateway_bytes += BYTES_PER_GATEWAY_AND_WORKER * plan.workers as u64;
    }
    if scenario.methods.iter().any(|method| method.has_mesh()) {
        gateway_bytes += BYTES_PER_GATEWAY + BYTES_PER_GATEWAY_AND_PEER * gateways;
    }
    gateways * gateway_bytes + BYTES_PER_CACHE_BLOCK * cache_tokens / u64::from(plan.block_tokens())
}

/// Returns the lowest of the machine's memory, a container's limit and the limits of `ulimit`.
fn limit_bytes() -> u64 {
    let memory = RefreshKind::nothing().with_memory(MemoryRefreshKind::everything());
    let mut system = System::new_with_specifics(memory).ok();

    let limits = [
        system
            .as_ref()
            .map(|system| system.total_memory() + system.total_swap()),
        system.as_mut().and_then(cgroup_bytes),
        // The allocator and the threads reserve about twice the address space that they use.
        getrlimit(Resource::As).current.map(|bytes| bytes / 2),
        getrlimit(Resource::Data).current,
    ];
    let known = limits.into_iter().flatten().filter(|bytes| *bytes > 0);
    known.min().unwrap_or(u64::MAX)
}

fn cgroup_bytes(system: &mut System) -> Option<u64> {
    let id = Pid::from_u32(std::process::id());
    let _ = system.refresh_processes(ProcessesToUpdate::Some(&[id]), false);
    Some(system.process(id)?.cgroup_limits()?.total_memory)
}
