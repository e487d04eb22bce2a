//! [`FairQueue`] is a weighted fair queue. It orders requests by priority, then by their tenant's recent usage, then by
//! waiting time.
//!
//! The algorithm is [Virtual Token Counter](https://arxiv.org/abs/2401.00588) with counters that decay. Tenants that may
//! claim the same priorities form a *class*. Within a class, the tenant with the least usage goes first, whatever
//! priority it claims, so no tenant can starve another (I14). The order depends only on what the gateways publish, so
//! they all compute the same one (I16).
//!
//! The queue is hierarchical. API keys compete first, and then the tenants that a proxy has named within its key. Any
//! other key has just one tenant, with the same ID as the key.

use std::collections::{BTreeMap, BTreeSet};

use covey_prompt::Tenant;
use serde::{Deserialize, Serialize};

use super::time::QueueTime;

/// The number of tenants from which a queue position is extrapolated.
const SAMPLED_TENANTS: usize = 64;
/// The number of priorities per tenant that are counted for a queue position.
const COUNTED_PRIORITIES: usize = 64;

/// A random number that identifies a [`Ticket`] in the mesh.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub(crate) struct TicketId(pub(super) u64);

/// A queued request, as all gateways see it. The field order defines the order within a tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ticket {
    /// Lower values are more urgent.
    pub(crate) priority: i32,
    /// The arrival time. It is earlier if the request has a head start or an inherited place.
    pub(crate) since: QueueTime,
    pub(crate) id: TicketId,
    /// The named tenant, or else the same as `key`.
    pub(crate) tenant: u64,
    /// The API key whose share the request uses.
    pub(crate) key: u64,
    /// The most urgent priority that the tenant may claim.
    pub(crate) priority_min: i32,
    /// The KV cache headroom that the request needs, in tokens. With 0, it needs only a slot.
    pub(crate) tokens: u32,
    pub(crate) target: Target,
}

/// Describes the workers that a request waits for, in terms that every gateway can evaluate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Target {
    /// A worker's ID hash, if the request waits for that worker alone.
    pub(crate) worker: Option<u64>,
    /// A hash of the model or adapter name.
    pub(crate) scope: u32,
    /// The required context length in tokens, or 0 if every worker's is long enough.
    pub(crate) context_tokens: u64,
}

/// Identifies the tickets that wait for the same resource at the same workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    pub(crate) target: Target,
    pub(crate) needs_headroom: bool,
}

impl Ticket {
    /// The [`Self::since`] of a cross-check, which goes before all other requests of its tenant and priority.
    pub(crate) const FRONT: QueueTime = QueueTime::MIN;

    pub(crate) fn is_cross_check(&self) -> bool {
        self.since == Self::FRONT
    }

    /// Returns the two IDs whose usage decides between a `tenant` and this ticket, in that order.
    pub(super) fn rivalry_with(&self, tenant: Tenant) -> (u64, u64) {
        if tenant.id == self.key {
            (tenant.queue_id(), self.tenant)
        } else {
            (tenant.id, self.key)
        }
    }

    pub(crate) const fn group(&self) -> Group {
        Group {
            target: self.target,
            needs_headroom: self.tokens > 0,
        }
    }
}

/// A weighted fair queue of tickets. None of its maps has empty values.
#[derive(Debug, Default)]
pub(crate) struct FairQueue {
    by_tenant: BTreeMap<u64, TenantQueue>,
    by_key: BTreeMap<u64, KeyQueue>,
    /// The classes, by the most urgent priority that their tenants may claim.
    classes: BTreeMap<i32, Class>,
    by_group: BTreeMap<Group, BTreeSet<Ticket>>,
    /// The number of duplicate insertions. A gateway can appear under two replica IDs, or be cloned.
    duplicates: BTreeMap<Ticket, usize>,
    len: usize,
    needing_headroom: usize,
}

#[derive(Debug)]
struct KeyQueue {
    priority_min: i32,
    /// Grows with the recent usage of all the key's tenants.
    virtual_time: QueueTime,
    /// The virtual time and the ID of each tenant.
    tenants: BTreeSet<(QueueTime, u64)>,
    len: usize,
}

#[derive(Debug)]
struct TenantQueue {
    key: u64,
    /// Grows with the tenant's recent usage. Without any usage, it is the arrival time of the first ticket.
    virtual_time: QueueTime,
    tickets: BTreeSet<Ticket>,
    priorities: PriorityCounts,
}

#[derive(Debug, Default)]
struct Class {
    /// The virtual time and the ID of each key.
    keys: BTreeSet<(QueueTime, u64)>,
    priorities: PriorityCounts,
}

impl FairQueue {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn needing_headroom(&self) -> usize {
        self.needing_headroom
    }

    pub(crate) const fn needing_only_a_slot(&self) -> usize {
        self.len - self.needing_headroom
    }

    /// Returns the groups whose [`Target::worker`] is `worker`, with their tickets.
    pub(crate) fn groups(
        &self,
        worker: Option<u64>,
    ) -> impl Iterator<Item = (&Group, &BTreeSet<Ticket>)> {
        let mut first = Group::default();
        first.target.worker = worker;

        self.by_group
            .range(first..)
            .take_while(move |(group, _)| group.target.worker == worker)
    }

    pub(crate) fn has_group(&self, group: Group) -> bool {
        self.by_group.contains_key(&group)
    }

    pub(crate) fn tenant_len(&self, tenant: u64) -> usize {
        self.by_tenant
            .get(&tenant)
            .map_or(0, |queue| queue.tickets.len())
    }

    pub(crate) fn key_len(&self, key: u64) -> usize {
        self.by_key.get(&key).map_or(0, |queue| queue.len)
    }

    /// Returns the largest number of tickets that one of a key's tenants has, and that tenant's last ticket.
    pub(crate) fn longest_tenant_queue(&self, key: u64) -> Option<(usize, Ticket)> {
        let tenants = self.by_key.get(&key)?.tenants.iter();
        let queues = tenants.map(|(_, tenant)| &self.by_tenant[tenant].tickets);
        let longest = queues.max_by_key(|tickets| tickets.len())?;
        Some((longest.len(), *longest.last()?))
    }

    pub(super) fn insert(&mut self, ticket: Ticket) {
        let queue = self
            .by_tenant
            .entry(ticket.tenant)
            .or_insert_with(|| TenantQueue {
                key: ticket.key,
                virtual_time: ticket.since,
                tickets: BTreeSet::new(),
                priorities: PriorityCounts::default(),
            });
        if !queue.tickets.insert(ticket) {
            *self.duplicates.entry(ticket).or_default() += 1;
            return;
        }
        queue.priorities.add(ticket.priority);

        let key = self.by_key.entry(queue.key).or_insert_with(|| KeyQueue {
            priority_min: ticket.priority_min,
            virtual_time: ticket.since,
            tenants: BTreeSet::new(),
            len: 0,
        });
        key.tenants.insert((queue.virtual_time, ticket.tenant));
        key.len += 1;

        let class = self.classes.entry(key.priority_min).or_default();
        class.keys.insert((key.virtual_time, queue.key));
        class.priorities.add(ticket.priority);

        self.by_group
            .entry(ticket.group())
            .or_default()
            .insert(ticket);
        self.len += 1;
        self.needing_headroom += usize::from(ticket.tokens > 0);
    }

    /// Undoes one [`Self::insert`] of the ticket.
    pub(super) fn remove(&mut self, ticket: &Ticket) {
        if let Some(duplicates) = self.duplicates.remove(ticket) {
            if duplicates > 1 {
                self.duplicates.insert(*ticket, duplicates - 1);
            }
            return;
        }

        let queue = self
            .by_tenant
            .get_mut(&ticket.tenant)
            .expect("the ticket should be queued");
        assert!(queue.tickets.remove(ticket), "the ticket should be queued");
        queue.priorities.remove(ticket.priority);

        let key_id = queue.key;
        let key = self
            .by_key
            .get_mut(&key_id)
            .expect("a tenant should have a key");
        key.len -= 1;
        if queue.tickets.is_empty() {
            key.tenants.remove(&(queue.virtual_time, ticket.tenant));
            self.by_tenant.remove(&ticket.tenant);
        }

        let class = self
            .classes
            .get_mut(&key.priority_min)
            .expect("a key should have a class");
        class.priorities.remove(ticket.priority);
        if key.len == 0 {
            class.keys.remove(&(key.virtual_time, key_id));
            if class.keys.is_empty() {
                self.classes.remove(&key.priority_min);
            }
            self.by_key.remove(&key_id);
        }

        let group = self
            .by_group
            .get_mut(&ticket.group())
            .expect("a ticket should have a group");
        group.remove(ticket);
        if group.is_empty() {
            self.by_group.remove(&ticket.group());
        }

        self.len -= 1;
        self.needing_headroom -= usize::from(ticket.tokens > 0);
    }

    /// Returns the virtual time of a key or a tenant, if it has queued requests.
    pub(super) fn virtual_time(&self, id: u64) -> Option<QueueTime> {
        match self.by_key.get(&id) {
            Some(key) => Some(key.virtual_time),
            None => self.by_tenant.get(&id).map(|queue| queue.virtual_time),
        }
    }

    /// Returns the virtual time and the ID of the heaviest among `id` and its rivals, if any. `id` is `key` or its tenant.
    pub(crate) fn heaviest(&self, key: u64, id: u64) -> Option<(QueueTime, u64)> {
        let queue = self.by_key.get(&key)?;
        let rivals = if id == key {
            &self.classes[&queue.priority_min].keys
        } else {
            &queue.tenants
        };
        rivals.last().copied().filter(|_| rivals.len() > 1)
    }

    /// Sets the virtual time of a key or a tenant, if it has queued requests.
    pub(super) fn set_virtual_time(&mut self, id: u64, virtual_time: QueueTime) {
        let reorder = |order: &mut BTreeSet<(QueueTime, u64)>, current: &mut QueueTime| {
            if virtual_time != *current {
                order.remove(&(*current, id));
                order.insert((virtual_time, id));
                *current = virtual_time;
            }
        };

        if let Some(queue) = self.by_tenant.get_mut(&id) {
            let key = self
                .by_key
                .get_mut(&queue.key)
                .expect("a tenant should have a key");
            reorder(&mut key.tenants, &mut queue.virtual_time);
        }
        if let Some(key) = self.by_key.get_mut(&id) {
            let class = self
                .classes
                .get_mut(&key.priority_min)
                .expect("a key should have a class");
            reorder(&mut class.keys, &mut key.virtual_time);
        }
    }

    /// Returns the tickets in service order, lazily.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = &Ticket> {
        let mut classes: Vec<_> = self
            .classes
            .values()
            .map(|class| self.class_in_order(class).peekable())
            .collect();

        std::iter::from_fn(move || {
            let heads = classes
                .iter_mut()
                .enumerate()
                .filter_map(|(index, class)| Some((*class.peek()?, index)));
            let ((_, _, ticket), index) = heads.min()?;
            classes[index].next();
            Some(ticket)
        })
    }

    /// Returns a class's tickets in order, each with the priority and the virtual time with which it competes against
    /// other classes. A class is as urgent as its most urgent ticket, whichever of its tenants comes first.
    fn class_in_order<'a>(
        &'a self,
        class: &'a Class,
    ) -> impl Iterator<Item = (i32, QueueTime, &'a Ticket)> {
        let tickets = class.keys.iter().flat_map(|&(virtual_time, key)| {
            self.by_key[&key]
                .tenants
                .iter()
                .flat_map(|(_, tenant)| &self.by_tenant[tenant].tickets)
                .map(move |ticket| (virtual_time, ticket))
        });

        class
            .priorities
            .iter()
            .zip(tickets)
            .map(|(priority, (virtual_time, ticket))| (priority, virtual_time, ticket))
    }

    /// Estimates how many tickets would be served before a new one.
    pub(super) fn position(&self, tenant: Tenant, priority: i32) -> usize {
        let own = self
            .by_tenant
            .get(&tenant.queue_id())
            .map_or(0, |queue| queue.priorities.up_to(priority));
        let within_key = self.by_key.get(&tenant.id).map_or(0, |key| {
            turns(&key.tenants, own, |other| self.tenant_len(other))
        });

        let mut position = 0;
        for (class_priority, class) in &self.classes {
            if *class_priority != tenant.priority_min {
                position += priority
                    .checked_sub(1)
                    .map_or(0, |more_urgent| class.priorities.up_to(more_urgent));
                continue;
            }

            position += turns(&class.keys, within_key, |other| self.key_len(other));
        }
        position
    }

    /// Panics if the indexes disagree.
    pub(super) fn assert_invariants(&self) {
        assert_eq!(
            self.in_order().count(),
            self.len,
            "every ticket should be reachable"
        );
        assert_eq!(
            self.by_group.values().map(BTreeSet::len).sum::<usize>(),
            self.len
        );
    }
}

/// Estimates how many tickets some competitors get served while one of them gets `own`. They take turns, so none gets
/// more than that (I14).
fn turns(
    competitors: &BTreeSet<(QueueTime, u64)>,
    own: usize,
    len_of: impl Fn(u64) -> usize,
) -> usize {
    let sample = competitors.iter().take(SAMPLED_TENANTS);
    let sample_len = sample.len();
    let turns: usize = sample.map(|(_, id)| len_of(*id).min(own)).sum();
    turns * competitors.len() / sample_len
}

/// A multiset of priorities.
#[derive(Debug, Default)]
struct PriorityCounts(BTreeMap<i32, usize>);

impl PriorityCounts {
    fn add(&mut self, priority: i32) {
        *self.0.entry(priority).or_default() += 1;
    }

    fn remove(&mut self, priority: i32) {
        match self.0.get_mut(&priority) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => _ = self.0.remove(&priority),
        }
    }

    /// Returns the priorities, most urgent first.
    fn iter(&self) -> impl Iterator<Item = i32> {
        self.0
            .iter()
            .flat_map(|(priority, count)| std::iter::repeat_n(*priority, *count))
    }

    /// Returns how many are at least as urgent as `priority`.
    fn up_to(&self, priority: i32) -> usize {
        self.0
            .range(..=priority)
            .take(COUNTED_PRIORITIES)
            .map(|(_, count)| count)
            .sum()
    }
}
