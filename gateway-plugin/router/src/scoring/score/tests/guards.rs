//! Hazards of a policy that uses coverage. Most tests simulate conversations on workers with a queue, a speed and an
//! unlimited cache, in steps of time. The simulated view is always current; other tests use outdated views.

use std::collections::VecDeque;

use super::*;

/// Number of simultaneous conversations.
const SESSIONS: usize = 96;
/// Blocks that each turn adds to its conversation.
const TURN_BLOCKS: u32 = 20;
/// Length at which a conversation is replaced by a new one, in blocks.
const SESSION_BLOCKS: u32 = 200;

/// A prompt in a worker's queue.
struct Job {
    session: usize,
    blocks: u32,
    left_tokens: u64,
}

struct Simulation {
    fleet: Numbers,
    /// Tokens per step of each worker.
    prefill_rate: Vec<u64>,
    queues: Vec<VecDeque<Job>>,
    /// Cached blocks by session and worker.
    held: Vec<Vec<u32>>,
    /// Length of each session in blocks.
    length: Vec<u32>,
    /// Computed tokens of each worker.
    work: Vec<u64>,
    turns: u64,
}

impl Simulation {
    fn new(prefill_rate: &[u64]) -> Self {
        let count = prefill_rate.len();
        Self {
            fleet: Numbers::idle(count as u32),
            prefill_rate: prefill_rate.to_vec(),
            queues: (0..count).map(|_| VecDeque::new()).collect(),
            held: vec![vec![0; count]; SESSIONS],
            length: (0..SESSIONS as u32)
                .map(|session| session * 7 % SESSION_BLOCKS)
                .collect(),
            work: vec![0; count],
            turns: 0,
        }
    }

    /// Adds a worker with an empty cache.
    fn join(&mut self, prefill_rate: u64) {
        let no = self.prefill_rate.len() as u32;
        self.fleet.workers.push(WorkerNo(no));
        self.fleet.own.push(Load::default());
        self.fleet.others.push(Load::default());
        self.fleet.slowness.push(1.0);
        self.prefill_rate.push(prefill_rate);
        self.queues.push(VecDeque::new());
        self.held.iter_mut().for_each(|held| held.push(0));
        self.work.push(0);
    }

    /// Routes the next turn of a random conversation and returns its worker.
    fn turn(&mut self) -> WorkerNo {
        self.turns += 1;
        let session = (mix(self.turns) % SESSIONS as u64) as usize;
        if self.length[session] >= SESSION_BLOCKS {
            self.length[session] = 0;
            self.held[session].iter_mut().for_each(|held| *held = 0);
        }
        self.length[session] += TURN_BLOCKS;
        let blocks = self.length[session];
        let mut steps: Vec<(u32, Vec<u32>)> = Vec::new();
        for (worker, held) in (0u32..)
            .zip(&self.held[session])
            .filter(|(_, held)| **held > 0)
        {
            match steps.iter_mut().find(|(depth, _)| depth == held) {
                Some((_, workers)) => workers.push(worker),
                None => steps.push((*held, vec![worker])),
            }
        }
        steps.sort_by_key(|(depth, _)| std::cmp::Reverse(*depth));
        let steps: Vec<(u32, &[u32])> = steps
            .iter()
            .map(|(depth, workers)| (*depth, &workers[..]))
            .collect();
        let overlap = Overlap::from_steps(&steps);
        let prompt = prompt(u64::from(blocks));
        let query = Query {
            sources: placed(Some(&overlap), blocks.into()),
            ..query(Some(&overlap))
        };
        let chosen = rank(
            Policy::CacheAware,
            &query,
            &self.fleet,
            mix(self.turns ^ 0x5eed),
        )
        .expect("all are up")
        .chosen;
        let uncached = prompt.tokens() - chosen.cached.tokens;
        let at = chosen.worker.0 as usize;
        self.queues[at].push_back(Job {
            session,
            blocks,
            left_tokens: uncached,
        });
        self.fleet.own[at].requests += 1;
        self.fleet.own[at].queued_tokens += uncached;
        chosen.worker
    }

    /// Simulates one step on all workers.
    fn compute(&mut self) {
        for (at, queue) in self.queues.iter_mut().enumerate() {
            let mut left = self.prefill_rate[at];
            while let Some(job) = queue.front_mut() {
                let done = left.min(job.left_tokens);
                left -= done;
                job.left_tokens -= done;
                self.work[at] += done;
                self.fleet.own[at].queued_tokens -= done;
                if job.left_tokens > 0 {
                    break;
                }
                self.held[job.session][at] = self.held[job.session][at].max(job.blocks);
                self.fleet.own[at].requests -= 1;
                queue.pop_front();
            }
        }
    }

    /// Simulates `turns` turns with `steps` steps after each one. Returns the tokens that each worker computed.
    fn run(&mut self, turns: u32, steps: u32) -> Vec<u64> {
        let before = self.work.clone();
        for _ in 0..turns {
            self.turn();
            (0..steps).for_each(|_| self.compute());
        }
        self.work
            .iter()
            .zip(&before)
            .map(|(now, before)| now - before)
            .collect()
    }
}

fn mean(work: &[u64]) -> f64 {
    work.iter().sum::<u64>() as f64 / work.len() as f64
}

/// 64 gateways have the same outdated view, in which one of many holders is idle.
#[test]
fn gateways_with_the_same_stale_view_do_not_select_the_same_holder() {
    let holders: Vec<u32> = (0..16).collect();
    let overlap = Overlap::from_steps(&[(80, &holders)]);
    let mut fleet = Numbers::idle(32);
    fleet.others = vec![queued(30_000); 32];
    fleet.others[5] = Load::default();
    let mut arrived = [0u32; 32];
    for gateway in 0..64 {
        let choice = rank(
            Policy::CacheAware,
            &query(Some(&overlap)),
            &fleet,
            mix(gateway),
        )
        .expect("all are up");
        arrived[choice.chosen.worker.0 as usize] += 1;
    }
    assert!(
        (1..=20).contains(&arrived[5]),
        "{} of 64 requests were sent to the idle holder",
        arrived[5]
    );
    assert!(
        arrived.iter().filter(|count| **count > 0).count() >= 12,
        "the other requests are distributed: {arrived:?}"
    );
}

/// All workers have a system prompt, and one worker has one block more. A router that selects the longest match would
/// send all requests to this worker.
#[test]
fn one_block_more_of_a_common_prefix_does_not_attract_requests() {
    for deep in [1, 12, 30] {
        let others = [0, 1, 2, 4, 5, 6, 7];
        let overlap = Overlap::from_steps(&[(deep + 1, &[3]), (deep, &others)]);
        let mut fleet = Numbers::idle(8);
        for random in 0..800 {
            let choice = rank(
                Policy::CacheAware,
                &query(Some(&overlap)),
                &fleet,
                mix(random),
            )
            .expect("all are up");
            fleet.send(&choice, u64::from(100 - depth(&choice.chosen)) * 64);
        }
        let requests: Vec<u32> = fleet.own.iter().map(|load| load.requests).collect();
        assert!(
            requests.iter().all(|count| (75..=130).contains(count)),
            "{deep} blocks: {requests:?}"
        );
    }
}

#[test]
fn a_new_worker_with_an_empty_cache_gets_its_share_of_requests() {
    let mut simulation = Simulation::new(&[165; 7]);
    simulation.run(3_000, 2);
    simulation.join(165);
    let new = WorkerNo(7);
    let first = (1..=200).find(|_| {
        (0..2).for_each(|_| simulation.compute());
        simulation.turn() == new
    });
    assert!(
        first.is_some_and(|nth| nth <= 60),
        "first selected at request {first:?} after it was added"
    );
    simulation.run(500, 2);
    let work = simulation.run(3_000, 2);
    let busy = mean(&work) / (3_000.0 * 2.0 * 165.0);
    assert!(
        (0.4..0.95).contains(&busy),
        "the workers are busy but not overloaded: {busy:.2}"
    );
    assert!(
        work[7] as f64 >= 0.7 * mean(&work),
        "the new worker computed {} of {work:?}",
        work[7]
    );
    assert!(
        work.iter().all(|of| *of as f64 <= 1.4 * mean(&work)),
        "no worker is overloaded: {work:?}"
    );
}

#[test]
fn a_slow_worker_gets_fewer_tokens() {
    let prefill_rate = [200, 200, 200, 100];
    let share = |slowness: [f64; 4]| {
        let mut simulation = Simulation::new(&prefill_rate);
        simulation.fleet.slowness = slowness.to_vec();
        simulation.run(500, 4);
        let work = simulation.run(4_000, 4);
        let waiting: u64 = simulation
            .fleet
            .own
            .iter()
            .map(|load| load.queued_tokens)
            .sum();
        (work[3] as f64 / mean(&work), waiting)
    };
    let (unaware, _) = share([1.0; 4]);
    let (aware, waiting) = share([0.875, 0.875, 0.875, 1.75]);
    assert!(
        aware < 0.75 && aware > 0.3,
        "the slow worker computed {aware:.2} of the mean"
    );
    assert!(
        aware + 0.1 < unaware,
        "{aware:.2} of the mean, {unaware:.2} if its speed is ignored"
    );
    assert!(waiting < 60_000, "{waiting} tokens are queued at the end");
}
