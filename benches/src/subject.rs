//! The interface that a prefix index implements in order to be benchmarked.

use std::ops::Range;

use covey_router::workers::WorkerNo;

use crate::prompt::Prompt;

/// A lookup result: each matching worker, and the length of its cached prefix in blocks.
pub type Matches = Vec<(WorkerNo, u32)>;

/// An index under test. Each update returns its duration in nanoseconds, excluding argument conversion.
pub trait Subject: Send {
    /// Records that `worker` cached a range of the prompt's blocks. The worker must already have all earlier blocks.
    fn store(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64;

    /// Records that `worker` evicted a range of the prompt's blocks.
    fn remove(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64;

    /// Returns a reader that can be shared between threads.
    fn reader(&self) -> Box<dyn Reader>;
}

/// The read side of an index.
pub trait Reader: Sync {
    /// Appends every worker that has a prefix of `prompt` to `matches`.
    fn list(&self, prompt: &Prompt, matches: &mut Matches);

    /// Runs the index's cheapest lookup that still determines every worker's prefix length, and discards the result.
    fn look_up(&self, prompt: &Prompt, scratch: &mut Matches) {
        self.list(prompt, scratch);
    }
}

/// A third-party index to compare Covey with.
#[derive(Clone, Copy, Debug)]
pub struct Baseline {
    /// The name shown in the report.
    pub name: &'static str,
    /// Creates an empty index that knows the workload's workers.
    pub new: fn() -> Box<dyn Subject>,
}
