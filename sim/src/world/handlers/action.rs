//! [`Action`]: a request to start or stop processes, which the `Lifecycle` carries out before the current event ends.

use std::ops::Range;

use super::mesh::MachineSnapshot;

/// Something that has to happen to a gateway's process, or to a worker's.
#[must_use]
pub(crate) enum Action {
    /// Kills a gateway.
    Stop(usize),
    /// Starts a gateway now, or as soon as its previous process has shut down.
    Restart(usize),
    /// Begins a gateway's graceful shutdown.
    ShutDown(usize),
    /// Takes a gateway's shutdown as far as it can go now.
    ContinueShutdown(usize),
    /// Replaces a gateway's process with one that continues from a snapshot.
    Resume(usize, Box<MachineSnapshot>),

    /// Restarts a worker's engine with a new boot ID.
    RestartWorker(usize),
    /// Starts a worker's engine again, if it was killed.
    Revive(usize),
    /// Restarts a worker's engine with the given boot number.
    Boot(usize, u64),
    /// Kills some workers' engines for the given milliseconds.
    KillWorkers(Range<usize>, u64),
    /// Starts to drain a worker with a grace period in milliseconds, or cancels its drain.
    Drain(usize, Option<u64>),
    /// Puts a worker back into service discovery.
    Return(usize),
    /// Replaces some workers with new ones at new addresses. Unless the flag is set, the old workers vanish from the
    /// worker lists without an explicit removal notice.
    Deploy(Range<usize>, bool),
    /// Gives a worker a pod.
    ScaleOut(usize),
    /// Stops a worker, and removes it from service discovery for good.
    ScaleIn(usize),
}
