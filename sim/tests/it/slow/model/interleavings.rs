//! The model: three nodes on reliable, ordered links, and a list of actions for each gateway.
//!
//! A state consists of the node states with their clocks, the frames in transit per link and traffic class, the number
//! of executed actions per gateway, and the number of links that can still break. Steps: the next frame of any route
//! arrives; a gateway executes its next action; a link breaks with all its frames and is replaced.
//!
//! Time is discrete: frames need no time, writing an op takes two milliseconds, and timers fire only in the action
//! `Wait`.
//!
//! Convergence is checked in every state: if all links are replaced and no further action occurs, rounds of exchanges
//! make all nodes clean and equal.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use covey_mesh::class::Class;
use covey_simulator::check::invariants::Violation;
use covey_simulator::check::oracle::Oracle;
use parking_lot::{Mutex, MutexGuard};
use stateright::{Model, Property};

use super::cluster::{Cluster, NODES};
use super::scenario::Scenario;
use super::turns::{Event, Snapshot, Turns};

/// A node and its clock.
#[derive(Clone, Debug)]
pub(crate) struct Seat {
    state: Arc<Snapshot>,
    at_ms: u64,
}

/// Sender, receiver and traffic class.
type Route = (usize, usize, Class);

/// One moment.
#[derive(Clone)]
pub(crate) struct State {
    seats: [Seat; NODES],
    /// Numbers of the frames in transit, in order. Routes without frames are not present.
    routes: BTreeMap<Route, Vec<u32>>,
    /// Executed actions per gateway.
    executed: [usize; NODES],
    /// Number of links that can still break.
    breaks: u8,
    /// Violations of the last turn. No step follows.
    pub(crate) violations: Arc<[Violation]>,
    /// Depends on the nodes' logs, so it is not part of the identity.
    oracle: Arc<Oracle>,
    /// Whether a session was completed or aborted in the last turn. Not part of the identity.
    last: (bool, bool),
}

/// A possible step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The next frame of a route arrives.
    Deliver(Route),
    /// A gateway executes its next action.
    Act(usize),
    /// A link breaks and is replaced.
    Break(usize, usize),
}

/// Node states with their clocks.
type Nodes = [(u128, u64); NODES];

/// A scenario that is explored.
pub(crate) struct Interleavings {
    pub(crate) scenario: Scenario,
    turns: Mutex<Turns>,
    /// Node states that converge.
    converged: Mutex<BTreeSet<Nodes>>,
    /// Reason why a state does not converge.
    diverged: Mutex<Option<String>>,
}

impl Interleavings {
    pub(crate) fn new(scenario: Scenario) -> Self {
        Self {
            scenario,
            turns: Mutex::default(),
            converged: Mutex::default(),
            diverged: Mutex::default(),
        }
    }

    pub(crate) fn turns(&self) -> MutexGuard<'_, Turns> {
        self.turns.lock()
    }

    /// Returns the number of states that were found to converge.
    pub(crate) fn converged(&self) -> usize {
        self.converged.lock().len()
    }

    /// Returns the reason why a state does not converge.
    pub(crate) fn diverged(&self) -> Option<String> {
        self.diverged.lock().clone()
    }

    /// Describes a history.
    pub(crate) fn describe(&self, steps: &[Step]) -> String {
        let mut executed = [0; NODES];
        let mut text = String::new();
        for step in steps {
            text += &match step {
                Step::Act(nth) => {
                    executed[*nth] += 1;
                    format!(
                        "\n  gateway {nth}: {:?}",
                        self.scenario.actions[*nth][executed[*nth] - 1]
                    )
                }
                Step::Deliver((from, to, class)) => {
                    format!("\n  the next {class:?} frame from {from} arrives at {to}")
                }
                Step::Break(one, other) => {
                    format!("\n  the link between {one} and {other} breaks and is replaced")
                }
            };
        }
        text
    }

    fn execute(&self, state: &mut State, nth: usize, event: Event) {
        let action = if let Event::Action(nr) = event {
            Some(self.scenario.actions[nth][nr])
        } else {
            None
        };
        let seat = &mut state.seats[nth];
        let mut turns = self.turns();
        let turn = turns.execute(&seat.state, seat.at_ms, event, action, &mut state.oracle);
        *seat = Seat {
            state: Arc::clone(&turn.state),
            at_ms: turn.at_ms,
        };
        for number in &turn.sent {
            let frame = turns.frame(*number);
            state
                .routes
                .entry((frame.from, frame.to, frame.class))
                .or_default()
                .push(*number);
        }
        state.violations.clone_from(&turn.violations);
        state.last = (turn.is_repaired, turn.is_aborted);
    }

    /// Returns whether the nodes converge if all links are replaced now.
    fn converges(&self, state: &State) -> bool {
        let nodes = state.nodes();
        if !state.violations.is_empty() || self.converged.lock().contains(&nodes) {
            return true;
        }
        let all = state
            .seats
            .iter()
            .map(|seat| seat.state.node.clone())
            .collect();
        let at_ms = state.seats.iter().map(|seat| seat.at_ms).max().unwrap_or(0);
        let mut cluster = Cluster::new(all, at_ms, Oracle::clone(&state.oracle));
        for one in 0..NODES {
            for other in one + 1..NODES {
                cluster.unlink(one, other);
                cluster.link(one, other);
            }
        }
        match cluster.settle() {
            Ok(()) => self.converged.lock().insert(nodes),
            Err(why) => {
                self.diverged.lock().get_or_insert(why);
                false
            }
        }
    }
}

impl Model for Interleavings {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let (cluster, in_transit) = (self.scenario.start)();
        let mut turns = self.turns();
        let mut nodes = cluster.nodes.into_iter();
        let seats = std::array::from_fn(|_| {
            let node = nodes.next().expect("every scenario has all nodes");
            Seat {
                state: turns.first(node, &cluster.oracle),
                at_ms: cluster.at_ms,
            }
        });
        let mut routes: BTreeMap<Route, Vec<u32>> = BTreeMap::new();
        for frame in in_transit {
            routes
                .entry((frame.from, frame.to, frame.class))
                .or_default()
                .push(turns.number(frame));
        }
        vec![State {
            seats,
            routes,
            executed: [0; NODES],
            breaks: self.scenario.breaks,
            violations: Arc::new([]),
            oracle: Arc::new(cluster.oracle),
            last: (false, false),
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if !state.violations.is_empty() {
            return;
        }
        steps.extend(state.routes.keys().map(|route| Step::Deliver(*route)));
        let left = state.executed.iter().zip(self.scenario.actions).enumerate();
        steps.extend(
            left.filter(|(_, (executed, all))| **executed < all.len())
                .map(|(nth, _)| Step::Act(nth)),
        );
        if state.breaks > 0 {
            steps.extend([(0, 1), (0, 2), (1, 2)].map(|(one, other)| Step::Break(one, other)));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Act(nth) => {
                state.executed[nth] += 1;
                self.execute(&mut state, nth, Event::Action(before.executed[nth]));
            }
            Step::Deliver(route) => {
                let frames = state.routes.get_mut(&route)?;
                let number = frames.remove(0);
                if frames.is_empty() {
                    state.routes.remove(&route);
                }
                self.execute(&mut state, route.1, Event::Frame(number));
            }
            Step::Break(one, other) => {
                state.breaks -= 1;
                let is_on_link = |(from, to, _): &Route| {
                    (*from, *to) == (one, other) || (*from, *to) == (other, one)
                };
                state.routes.retain(|route, _| !is_on_link(route));
                self.execute(&mut state, one, Event::Reconnect(other));
                if state.violations.is_empty() {
                    self.execute(&mut state, other, Event::Reconnect(one));
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all: Vec<Property<Self>> = vec![
            Property::always(
                "I1: equal clean vectors imply equal states",
                |_, state: &State| state.holds("I1"),
            ),
            Property::always(
                "I2: a clean replica equals the ops of its vector",
                |_, state: &State| state.holds("I2"),
            ),
            Property::always("I3: coverage is prefix-closed", |_, state: &State| {
                state.holds("I3")
            }),
            Property::always("I4: no value decreases", |_, state: &State| {
                state.holds("I4")
            }),
            Property::always(
                "I5: retired coverage does not return",
                |_, state: &State| state.holds("I5"),
            ),
            Property::always("I6: every block was accepted", |_, state: &State| {
                state.holds("I6")
            }),
            Property::always("no replica ID and no link ends", |_, state: &State| {
                state.holds("link")
            }),
            Property::always("I10: the nodes converge", Self::converges),
            Property::sometimes("two nodes differ", |_, state: &State| state.differs()),
        ];
        if self.scenario.breaks > 0 {
            all.push(Property::sometimes("an op is held", |_, state: &State| {
                state.seats.iter().any(|seat| seat.state.held > 0)
            }));
        }
        if self.scenario.has_sessions {
            all.push(Property::sometimes(
                "a session is completed",
                |_, state: &State| state.last.0,
            ));
            all.push(Property::sometimes(
                "a node is dirty",
                |_, state: &State| state.seats.iter().any(|seat| !seat.state.is_clean),
            ));
        }
        if self.scenario.aborts_sessions() {
            all.push(Property::sometimes(
                "a session is aborted",
                |_, state: &State| state.last.1,
            ));
        }
        all
    }
}

impl State {
    fn nodes(&self) -> Nodes {
        std::array::from_fn(|nth| (self.seats[nth].state.fingerprint, self.seats[nth].at_ms))
    }

    fn holds(&self, invariant: &str) -> bool {
        let is_equal = |one: &Snapshot, other: &Snapshot| {
            let is_comparable = one.is_clean && other.is_clean && one.vector == other.vector;
            invariant != "I1" || !is_comparable || one.digest == other.digest
        };
        let pairs = [(0, 1), (0, 2), (1, 2)];
        self.violations
            .iter()
            .all(|violation| violation.invariant != invariant)
            && pairs
                .iter()
                .all(|(one, other)| is_equal(&self.seats[*one].state, &self.seats[*other].state))
    }

    fn differs(&self) -> bool {
        let clean = self.seats.iter().filter(|seat| seat.state.is_clean);
        let digests: BTreeSet<u128> = clean.map(|seat| seat.state.digest.0).collect();
        digests.len() > 1
    }

    fn identity(&self) -> (Nodes, &BTreeMap<Route, Vec<u32>>, [usize; NODES], u8, bool) {
        (
            self.nodes(),
            &self.routes,
            self.executed,
            self.breaks,
            self.violations.is_empty(),
        )
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.identity().hash(hasher);
    }
}

impl std::fmt::Debug for State {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for seat in &self.seats {
            let vector = seat
                .state
                .node
                .vector()
                .replica_ids()
                .map(|(_, seq)| seq)
                .collect::<Vec<_>>();
            write!(out, "{:?} {vector:?} ", seat.state.node.phase())?;
        }
        write!(out, "in transit {:?}", self.routes)
    }
}
