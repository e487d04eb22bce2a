//! [`Lines`]: the order of waiting requests: by priority, then by the turn of their key, then by waiting time.
//!
//! Keys that may claim the same priority take turns, whatever they do claim, so none can starve another (I14). The
//! order depends only on what gateways publish, so all of them compute the same one (I16).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A waiting request of any gateway. The order of the fields is that within the line of a key. Times are those of the
/// queue's clock: about microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Ticket {
    pub(super) priority: i32,
    /// Its arrival, or an earlier time if it has a head start or has inherited a place.
    pub(super) since: i64,
    /// A random number that identifies it in the mesh.
    pub(super) id: u64,
    pub(super) client: u64,
    pub(super) priority_min: i32,
    /// Room that it needs in a cache; 0 if it only needs a slot.
    pub(super) tokens: u32,
    /// The workers that have its adapter: see `Model::scope`.
    pub(super) scope: u32,
}

impl Ticket {
    pub(super) const fn need(&self) -> (u32, bool) {
        (self.scope, self.tokens == 0)
    }
}

/// One line of requests for each key.
#[derive(Debug, Default)]
pub(super) struct Lines {
    /// Lines are never empty.
    by_client: BTreeMap<u64, Line>,
    len: usize,
    /// The tickets that need only a slot.
    slot_only: BTreeSet<Ticket>,
    /// Numbers of the tickets by their scope, and by whether they need only a slot. They are never 0.
    needs: BTreeMap<(u32, bool), usize>,
    /// How often tickets were inserted again. A gateway can appear under two replica IDs, or as a clone.
    copies: BTreeMap<Ticket, usize>,
}

#[derive(Debug)]
struct Line {
    priority_min: i32,
    /// Time at which the key has had its last turn.
    served: i64,
    tickets: BTreeSet<Ticket>,
}

impl Lines {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn needing_room(&self) -> usize {
        self.len - self.slot_only.len()
    }

    pub(super) const fn slot_only(&self) -> &BTreeSet<Ticket> {
        &self.slot_only
    }

    /// Returns the different results of [`Ticket::need`].
    pub(super) fn needs(&self) -> impl Iterator<Item = (u32, bool)> {
        self.needs.keys().copied()
    }

    pub(super) fn insert(&mut self, ticket: Ticket) {
        let line = self.by_client.entry(ticket.client).or_insert_with(|| Line {
            priority_min: ticket.priority_min,
            served: i64::MIN,
            tickets: BTreeSet::new(),
        });
        if line.tickets.insert(ticket) {
            self.len += 1;
            *self.needs.entry(ticket.need()).or_default() += 1;
            self.slot_only
                .extend((ticket.tokens == 0).then_some(ticket));
        } else {
            *self.copies.entry(ticket).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, ticket: &Ticket) {
        if let Some(copies) = self.copies.remove(ticket) {
            return self
                .copies
                .extend((copies > 1).then_some((*ticket, copies - 1)));
        }
        let Some(line) = self.by_client.get_mut(&ticket.client) else {
            return;
        };
        if line.tickets.remove(ticket) {
            self.len -= 1;
            if let Some(count @ 2..) = self.needs.remove(&ticket.need()) {
                self.needs.insert(ticket.need(), count - 1);
            }
            self.slot_only.remove(ticket);
        }
        if line.tickets.is_empty() {
            self.by_client.remove(&ticket.client);
        }
    }

    /// Records that a key has had its turn.
    pub(super) fn serve(&mut self, client: u64, at: i64) {
        if let Some(line) = self.by_client.get_mut(&client) {
            line.served = line.served.max(at);
        }
    }

    /// Returns the tickets in the order of their admission.
    pub(super) fn in_order(&self) -> impl Iterator<Item = &Ticket> {
        // A class has the lines of the keys that may claim the same priority, by their rounds and turns.
        let mut classes: BTreeMap<i32, Class<'_>> = BTreeMap::new();
        for line in self.by_client.values() {
            classes
                .entry(line.priority_min)
                .or_default()
                .push(0, line.served, line.tickets.iter());
        }
        std::iter::from_fn(move || {
            // The most urgent request selects the class.
            let waiting = classes.values_mut().filter(|class| !class.turns.is_empty());
            waiting.min_by_key(|class| class.urgency())?.pop()
        })
    }

    /// Returns the number of tickets that would certainly be admitted before a new one. A key is not charged with the
    /// whole line of another one, because they take turns (I14).
    pub(super) fn ahead(&self, client: u64, priority_min: i32, priority: i32) -> usize {
        let own = self
            .by_client
            .get(&client)
            .map_or(0, |line| line.up_to(priority));
        let ahead = |line: &Line| {
            if line.priority_min == priority_min {
                line.tickets.len().min(own)
            } else {
                priority.checked_sub(1).map_or(0, |more| line.up_to(more))
            }
        };
        self.by_client.values().map(ahead).sum()
    }
}

impl Line {
    /// Returns the number of its tickets that have this priority, or a more urgent one.
    fn up_to(&self, priority: i32) -> usize {
        match self.tickets.last() {
            // Most lines have one priority, and can be long.
            Some(last) if last.priority <= priority => self.tickets.len(),
            Some(_) | None => self
                .tickets
                .iter()
                .take_while(|it| it.priority <= priority)
                .count(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    round: usize,
    since: i64,
    client: u64,
}

type Rest<'a> = std::collections::btree_set::Iter<'a, Ticket>;

#[derive(Default)]
struct Class<'a> {
    /// The next ticket of each line, and those behind it.
    turns: BTreeMap<Turn, (&'a Ticket, Rest<'a>)>,
    /// The priorities of these next tickets.
    priorities: BTreeSet<(i32, Turn)>,
}

impl<'a> Class<'a> {
    fn urgency(&self) -> Option<(i32, Turn)> {
        self.priorities.first().copied()
    }

    fn push(&mut self, round: usize, served: i64, mut tickets: Rest<'a>) {
        let Some(next) = tickets.next() else { return };
        let turn = Turn {
            round,
            since: served.max(next.since),
            client: next.client,
        };
        self.priorities.insert((next.priority, turn));
        self.turns.insert(turn, (next, tickets));
    }

    fn pop(&mut self) -> Option<&'a Ticket> {
        let (turn, (ticket, rest)) = self.turns.pop_first()?;
        self.priorities.remove(&(ticket.priority, turn));
        self.push(turn.round + 1, turn.since, rest);
        Some(ticket)
    }
}
