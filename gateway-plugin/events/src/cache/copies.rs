//! Number of copies of a block in each lane.

use covey_crdt::lane::{LaneId, Tier};
use smallvec::SmallVec;

/// Meaning of a store event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreKind {
    /// A new copy.
    Copy,
    /// A new copy, or the reuse of an existing one.
    Uncertain,
    /// The reuse of an existing copy.
    Reuse,
}

/// Number of copies in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InLane {
    pub(super) lane: LaneId,
    pub(super) certain: u32,
    pub(super) uncertain: u32,
}

impl InLane {
    const fn is_empty(&self) -> bool {
        self.certain == 0 && self.uncertain == 0
    }
}

/// Copies in all lanes. Lanes without copies have no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Copies(SmallVec<[InLane; 2]>);

/// Up to two certain copies, as the numbers of their lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Packed([u8; 2]);

impl Packed {
    /// No block. No lane has such a high number.
    pub(super) const ABSENT: Self = Self([0xff; 2]);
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
    pub(super) fn iter(&self) -> impl Iterator<Item = &InLane> {
        self.0.iter()
    }

    fn get_mut(&mut self, lane: LaneId) -> Option<&mut InLane> {
        self.0.iter_mut().find(|of| of.lane == lane)
    }

    /// Adds the copies of a lane. Returns `false` if there are none or the lane has an entry.
    pub(super) fn insert(&mut self, of: InLane) -> bool {
        if of.is_empty() || self.contains(of.lane) {
            return false;
        }
        self.0.push(of);
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, lane: LaneId) -> bool {
        self.iter().any(|of| of.lane == lane)
    }

    /// Returns whether the lane has uncertain copies only.
    pub(super) fn is_uncertain(&self, lane: LaneId) -> bool {
        self.iter().any(|of| of.lane == lane && of.certain == 0)
    }

    pub(super) fn lanes(&self) -> impl Iterator<Item = LaneId> + '_ {
        self.iter().map(|of| of.lane)
    }

    /// Returns the copies in two bytes, if they fit.
    pub(super) fn pack(&self) -> Option<Packed> {
        let mut lanes = self
            .iter()
            .flat_map(|of| std::iter::repeat_n(of.lane.0, of.certain as usize));
        let packed = Packed(std::array::from_fn(|_| {
            lanes.next().unwrap_or(Packed::NO_COPY)
        }));
        (lanes.next().is_none() && self.iter().all(|of| of.uncertain == 0)).then_some(packed)
    }

    /// Adds a copy.
    pub(super) fn add(&mut self, lane: LaneId, kind: StoreKind) {
        let (certain, uncertain) = match kind {
            StoreKind::Copy => (1, 0),
            StoreKind::Uncertain => (0, 1),
            StoreKind::Reuse => return,
        };
        let Some(of) = self.get_mut(lane) else {
            return self.0.push(InLane {
                lane,
                certain,
                uncertain,
            });
        };
        of.certain = of.certain.saturating_add(certain);
        of.uncertain = of.uncertain.saturating_add(uncertain);
    }

    /// Removes a copy, certain ones first.
    pub(super) fn remove(&mut self, lane: LaneId) {
        let Some(of) = self.get_mut(lane) else { return };
        if of.certain > 0 {
            of.certain -= 1;
        } else {
            of.uncertain -= 1;
        }
        self.0.retain(|of| !of.is_empty());
    }

    /// Makes one copy in the lane certain. Returns `false` if there is none.
    pub(super) fn confirm(&mut self, lane: LaneId) -> bool {
        let Some(of) = self.get_mut(lane) else {
            return false;
        };
        if of.certain == 0 {
            (of.certain, of.uncertain) = (1, of.uncertain - 1);
        }
        true
    }

    /// Removes the copies on the device, and makes the others uncertain.
    pub(super) fn doubt_offloaded(&mut self) {
        self.0.retain(|of| of.lane.tier() != Tier::Device);
        for of in &mut self.0 {
            (of.certain, of.uncertain) = (0, of.uncertain.saturating_add(of.certain));
        }
    }

    /// Removes all uncertain copies in a tier.
    pub(super) fn remove_uncertain(&mut self, tier: Tier) {
        let in_tier = self.0.iter_mut().filter(|of| of.lane.tier() == tier);
        in_tier.for_each(|of| of.uncertain = 0);
        self.0.retain(|of| !of.is_empty());
    }
}
