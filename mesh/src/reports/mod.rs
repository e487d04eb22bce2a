//! What a node reports about itself and its peers, as plain data. The `observe` module fills in these types.

pub mod inspection;
pub(crate) mod reported;
pub mod seeds;
pub mod status;
pub mod summary;
