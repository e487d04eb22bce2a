//! The membership service, which discovers other gateways and their addresses.
//!
//! Membership only determines whom to dial. The faster [failure detector](crate::links::failure_detector) decides
//! whether a peer's load reports still count. Membership messages are tunnelled through the mesh's QUIC connections, so
//! they need no port of their own.
//!
//! Start at [`service`], the interface to the driver. [`mod@chitchat`] implements it.

mod chitchat;
mod members;
mod scan;
mod service;
mod tunnel;

pub(crate) use chitchat::chitchat;
pub(crate) use service::{CHANGES_MAX, MakeMembership, MemberChange, Membership, MembershipConfig};
