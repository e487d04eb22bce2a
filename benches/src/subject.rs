//! The interface of an index under test.

use std::ops::Range;

use covey_router::fleet::WorkerNo;

use crate::prompt::Prompt;

/// Workers, each with its number of blocks.
pub type Pairs = Vec<(WorkerNo, u32)>;

/// An index. A change returns its time in nanoseconds, without the conversion of its arguments.
pub trait Subject: Send {
    /// Stores blocks of a prompt. The worker has those before them.
    fn store(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64;

    /// Removes blocks of a prompt.
    fn remove(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64;

    /// Returns a reader for any thread.
    fn reader(&self) -> Box<dyn Reader>;
}

/// Lookups in an index.
pub trait Reader: Sync {
    /// Appends each worker that has a prefix of a prompt.
    fn list(&self, prompt: &Prompt, pairs: &mut Pairs);

    /// Looks a prompt up, with the result in the cheapest form that has the depth of each worker.
    fn look_up(&self, prompt: &Prompt, scratch: &mut Pairs) {
        self.list(prompt, scratch);
    }
}

/// Another index.
#[derive(Clone, Copy, Debug)]
pub struct Rival {
    /// Its name in the results.
    pub name: &'static str,
    /// Creates an empty index with the workers of the workload.
    pub new: fn() -> Box<dyn Subject>,
}
