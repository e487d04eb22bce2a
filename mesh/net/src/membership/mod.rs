//! The membership service: reports which gateways are live and at which address they can be dialled. It only
//! decides whom to dial: [`super::failure_detector`] is faster, and decides whose load counts.
//!
//! Its messages travel inside the connections of the mesh, never over a separate port.

mod chitchat;
mod members;
mod scan;
mod service;
mod tunnel;

pub(super) use chitchat::chitchat;
pub(super) use service::{CHANGES_MAX, MakeMembership, MemberChange, Membership, MembershipConfig};
