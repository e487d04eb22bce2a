//! Counts a block's physical copies in each *lane*, which is one attention group in one memory tier.
//!
//! A copy is *uncertain* if the events do not prove that it exists: its store event may only have reported a cache hit,
//! or a cache reset may have removed it. Uncertain copies count as cached until later events settle the question.

use covey_crdt::lane::{LaneId, Tier};
use smallvec::SmallVec;

/// What a store event means for the copy count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreKind {
    /// A new copy.
    Copy,
    /// A new copy, or the reuse of an existing one.
    Uncertain,
    /// The reuse of an existing copy.
    Reuse,
}

/// A block's copy counts in one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LaneCopies {
    pub(super) lane: LaneId,
    pub(super) certain: u32,
    pub(super) uncertain: u32,
}

impl LaneCopies {
    const fn is_empty(&self) -> bool {
        self.certain == 0 && self.uncertain == 0
    }
}

/// A block's copies in all lanes. Lanes without copies have no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Copies(SmallVec<[LaneCopies; 2]>);

/// A two-byte form of [`Copies`] for up to two certain copies. Each byte is one copy's lane ID, or a sentinel that no
/// valid lane ID can equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PackedCopies([u8; 2]);

impl PackedCopies {
    /// There is no block at all, as opposed to a block without copies.
    pub(super) const ABSENT: Self = Self([0xff; 2]);
    /// Marks an unused byte.
    const NO_COPY: u8 = 0xfe;

    pub(super) const fn contains(self, lane: LaneId) -> bool {
        self.0[0] == lane.0 || self.0[1] == lane.0
    }

    pub(super) fn unpack(self) -> Copies {
        let mut copies = Copies::default();
        for lane in self.0.into_iter().filter(|lane| *lane < Self::NO_COPY) {
            copies.add(LaneId(lane), StoreKind::Copy);
        }
        copies
    }
}

impl Copies {
    pub(super) fn iter(&self) -> impl Iterator<Item = &LaneCopies> {
        self.0.iter()
    }

    fn get_mut(&mut self, lane: LaneId) -> Option<&mut LaneCopies> {
        self.0.iter_mut().find(|entry| entry.lane == lane)
    }

    /// Adds a lane's entry. Returns `false` if the entry is empty or the lane already has one.
    pub(super) fn insert(&mut self, entry: LaneCopies) -> bool {
        if entry.is_empty() || self.contains(entry.lane) {
            return false;
        }
        self.0.push(entry);
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, lane: LaneId) -> bool {
        self.iter().any(|entry| entry.lane == lane)
    }

    /// Returns whether the lane has copies, and all of them are uncertain.
    pub(super) fn is_uncertain(&self, lane: LaneId) -> bool {
        self.iter()
            .any(|entry| entry.lane == lane && entry.certain == 0)
    }

    pub(super) fn lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.iter().map(|entry| entry.lane)
    }

    /// Returns the packed form, or `None` if there are more than two copies or any is uncertain.
    pub(super) fn pack(&self) -> Option<PackedCopies> {
        if self.iter().any(|entry| entry.uncertain > 0) {
            return None;
        }

        let mut lane_per_copy = self
            .iter()
            .flat_map(|entry| std::iter::repeat_n(entry.lane.0, entry.certain as usize));
        let first = lane_per_copy.next().unwrap_or(PackedCopies::NO_COPY);
        let second = lane_per_copy.next().unwrap_or(PackedCopies::NO_COPY);
        if lane_per_copy.next().is_some() {
            return None;
        }
        Some(PackedCopies([first, second]))
    }

    /// Counts a store event in `lane`. Depending on `kind`, this adds a certain copy, an uncertain copy or nothing.
    pub(super) fn add(&mut self, lane: LaneId, kind: StoreKind) {
        let (certain, uncertain) = match kind {
            StoreKind::Copy => (1, 0),
            StoreKind::Uncertain => (0, 1),
            StoreKind::Reuse => return,
        };

        if let Some(entry) = self.get_mut(lane) {
            entry.certain = entry.certain.saturating_add(certain);
            entry.uncertain = entry.uncertain.saturating_add(uncertain);
        } else {
            self.0.push(LaneCopies {
                lane,
                certain,
                uncertain,
            });
        }
    }

    /// Removes one copy from `lane`, preferring a certain one.
    pub(super) fn remove(&mut self, lane: LaneId) {
        let Some(entry) = self.get_mut(lane) else {
            return;
        };
        if entry.certain > 0 {
            entry.certain -= 1;
        } else {
            entry.uncertain -= 1;
        }
        self.0.retain(|entry| !entry.is_empty());
    }

    /// Ensures that at least one of the lane's copies is certain. Returns `false` if the lane has no copies.
    pub(super) fn confirm(&mut self, lane: LaneId) -> bool {
        let Some(entry) = self.get_mut(lane) else {
            return false;
        };
        if entry.certain == 0 {
            entry.uncertain -= 1;
            entry.certain = 1;
        }
        true
    }

    /// Removes the copies in device memory, and makes the offloaded copies uncertain.
    pub(super) fn on_cache_reset(&mut self) {
        self.0.retain(|entry| entry.lane.tier() != Tier::Device);
        for entry in &mut self.0 {
            entry.uncertain = entry.uncertain.saturating_add(entry.certain);
            entry.certain = 0;
        }
    }

    /// Removes all uncertain copies in a tier.
    pub(super) fn remove_uncertain(&mut self, tier: Tier) {
        for entry in &mut self.0 {
            if entry.lane.tier() == tier {
                entry.uncertain = 0;
            }
        }
        self.0.retain(|entry| !entry.is_empty());
    }
}
