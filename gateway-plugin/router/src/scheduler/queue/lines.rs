//! [`FairQueue`]: the order of waiting requests: by priority, then by the recent work of their key, then by waiting time.
//!
//! Among keys that may claim the same priority, the one with the least work goes first, whatever they do claim. So none
//! can starve another (I14). This is [VTC](https://arxiv.org/abs/2401.00588) with counters that decay. The order depends
//! only on what gateways publish, so all of them compute the same one (I16).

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
    pub(super) tenant: u64,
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

/// A weighted fair queue, with one line of requests per tenant.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    /// Lines are never empty.
    by_tenant: BTreeMap<u64, TenantQueue>,
    /// The keys by the most urgent priority that they may claim. Classes are never empty.
    classes: BTreeMap<i32, Class>,
    len: usize,
    /// The tickets that need only a slot.
    slot_only: BTreeSet<Ticket>,
    /// Numbers of the tickets by their scope, and by whether they need only a slot. They are never 0.
    needs: BTreeMap<(u32, bool), usize>,
    /// How often tickets were inserted again. A gateway can appear under two replica IDs, or as a clone.
    copies: BTreeMap<Ticket, usize>,
}

#[derive(Debug)]
struct TenantQueue {
    priority_min: i32,
    /// A time that grows with the recent work of the key. Without any, it is the arrival of its first request.
    virtual_time: i64,
    tickets: BTreeSet<Ticket>,
}

#[derive(Debug, Default)]
struct Class {
    /// The virtual time and the ID of each waiting tenant.
    lines: BTreeSet<(i64, u64)>,
    tickets: BTreeSet<Ticket>,
}

impl FairQueue {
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
        let line = self
            .by_tenant
            .entry(ticket.tenant)
            .or_insert_with(|| TenantQueue {
                priority_min: ticket.priority_min,
                virtual_time: ticket.since,
                tickets: BTreeSet::new(),
            });
        if line.tickets.insert(ticket) {
            let class = self.classes.entry(line.priority_min).or_default();
            class.lines.insert((line.virtual_time, ticket.tenant));
            class.tickets.insert(ticket);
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
        let Some(line) = self.by_tenant.get_mut(&ticket.tenant) else {
            return;
        };
        let class = self
            .classes
            .get_mut(&line.priority_min)
            .expect("each line has one");
        if line.tickets.remove(ticket) {
            class.tickets.remove(ticket);
            self.len -= 1;
            if let Some(count @ 2..) = self.needs.remove(&ticket.need()) {
                self.needs.insert(ticket.need(), count - 1);
            }
            self.slot_only.remove(ticket);
        }
        if line.tickets.is_empty() {
            class.lines.remove(&(line.virtual_time, ticket.tenant));
            if class.lines.is_empty() {
                self.classes.remove(&line.priority_min);
            }
            self.by_tenant.remove(&ticket.tenant);
        }
    }

    /// Returns a tenant's virtual time, if it has queued requests.
    pub(super) fn virtual_time(&self, tenant: u64) -> Option<i64> {
        self.by_tenant.get(&tenant).map(|line| line.virtual_time)
    }

    pub(super) fn raise(&mut self, tenant: u64, virtual_time: i64) {
        if let Some(line) = self
            .by_tenant
            .get_mut(&tenant)
            .filter(|line| line.virtual_time < virtual_time)
        {
            let class = self
                .classes
                .get_mut(&line.priority_min)
                .expect("each line has one");
            class.lines.remove(&(
                std::mem::replace(&mut line.virtual_time, virtual_time),
                tenant,
            ));
            class.lines.insert((virtual_time, tenant));
        }
    }

    /// Returns the tickets in the order of their admission. The first ones cost the same with any number of keys.
    pub(super) fn in_order(&self) -> impl Iterator<Item = &Ticket> {
        let of_line = |&(virtual_time, tenant): &(i64, u64)| {
            self.by_tenant[&tenant]
                .tickets
                .iter()
                .map(move |it| (virtual_time, it))
        };
        // A class is as urgent as its requests, whichever of its keys comes first.
        let classes = self.classes.values().map(|class| {
            class
                .tickets
                .iter()
                .map(|it| it.priority)
                .zip(class.lines.iter().flat_map(of_line))
                .peekable()
        });
        let mut classes: Vec<_> = classes.collect();
        std::iter::from_fn(move || {
            let firsts = classes
                .iter_mut()
                .enumerate()
                .filter_map(|(nth, class)| Some((*class.peek()?, nth)));
            let ((_, (_, ticket)), nth) = firsts.min()?;
            classes[nth].next();
            Some(ticket)
        })
    }

    /// Returns the number of tickets that would probably be admitted before a new one. A key is not charged with the
    /// whole line of another one, because each has its share (I14).
    pub(super) fn ahead(&self, tenant: u64, priority_min: i32, priority: i32) -> usize {
        let own = self
            .by_tenant
            .get(&tenant)
            .map_or(0, |line| line.up_to(priority));
        if own == 0 && self.classes.keys().all(|it| *it == priority_min) {
            return 0;
        }
        let ahead = |line: &TenantQueue| {
            if line.priority_min == priority_min {
                line.tickets.len().min(own)
            } else {
                priority.checked_sub(1).map_or(0, |more| line.up_to(more))
            }
        };
        self.by_tenant.values().map(ahead).sum()
    }
}

impl TenantQueue {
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
