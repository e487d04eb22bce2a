//! Encoding of the values that contain texts or replica IDs: workers, incarnations, keyspaces and timestamps.
//!
//! An op contains its texts and replica IDs. A repair message repeats them often, so it refers to tables (`blob`).

use std::sync::Arc;

use smol_str::SmolStr;

use super::bytes::{ByteReader, ByteWriter, Decoded};
use crate::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use crate::keyspace::{HashKeyId, HashScheme, Keyspace, Unit};
use crate::limits::BLOCK_UNITS_MAX;
use crate::timestamp::{Hlc, Rank, Timestamp};

/// Writes values that contain texts or replica IDs.
pub(super) trait WriteNames {
    fn rows(&mut self) -> &mut ByteWriter;
    fn text(&mut self, text: &str);
    fn replica_id(&mut self, replica_id: ReplicaId);

    fn worker(&mut self, worker: &WorkerId) {
        self.text(worker.name());
        self.rows().u16(worker.rank());
    }

    fn incarnation(&mut self, incarnation: &Incarnation) {
        self.rows().u64(incarnation.counter);
        self.text(incarnation.boot_id.as_str());
    }

    fn keyspace(&mut self, keyspace: &Keyspace) {
        self.text(keyspace.model.as_str());
        let rows = self.rows();
        rows.u8(keyspace.unit.to_byte());
        rows.u32(keyspace.block_units);
        rows.u8(keyspace.scheme.0);
        rows.u64(keyspace.key_id.0);
    }

    fn holder(&mut self, worker: &WorkerId, incarnation: &Incarnation, keyspace: &Keyspace) {
        self.worker(worker);
        self.incarnation(incarnation);
        self.keyspace(keyspace);
    }

    fn timestamp(&mut self, timestamp: Timestamp) {
        self.rows().u64(timestamp.hlc.to_bits());
        self.replica_id(timestamp.replica_id);
    }

    fn optional_timestamp(&mut self, timestamp: Option<Timestamp>) {
        self.rows().flag(timestamp.is_some());
        if let Some(timestamp) = timestamp {
            self.timestamp(timestamp);
        }
    }

    fn rank(&mut self, rank: Rank) {
        self.timestamp(rank.timestamp);
        self.rows().u32(rank.depth);
    }
}

/// Reads the values of [`WriteNames`].
pub(super) trait ReadNames<'a> {
    fn rows(&mut self) -> &mut ByteReader<'a>;
    fn text(&mut self) -> Decoded<SmolStr>;
    fn replica_id(&mut self) -> Decoded<ReplicaId>;

    fn worker(&mut self) -> Decoded<WorkerId> {
        let at = self.rows().error();
        WorkerId::decoded(self.text()?, self.rows().u16()?).map_err(|_| at)
    }

    fn incarnation(&mut self) -> Decoded<Incarnation> {
        let (at, counter) = (self.rows().error(), self.rows().u64()?);
        Ok(Incarnation {
            counter,
            boot_id: BootId::decoded(self.text()?).map_err(|_| at)?,
        })
    }

    fn keyspace(&mut self) -> Decoded<Arc<Keyspace>> {
        let at = self.rows().error();
        let (model, rows) = (
            ModelName::decoded(self.text()?).map_err(|_| at)?,
            self.rows(),
        );
        let (unit, block_units) = (Unit::from_byte(rows.u8()?).ok_or(at)?, rows.u32()?);
        if !(1..=BLOCK_UNITS_MAX).contains(&block_units) {
            return Err(at);
        }
        let (scheme, key_id) = (HashScheme(rows.u8()?), HashKeyId(rows.u64()?));
        Ok(Arc::new(Keyspace {
            model,
            unit,
            block_units,
            scheme,
            key_id,
        }))
    }

    fn holder(&mut self) -> Decoded<(WorkerId, Incarnation, Arc<Keyspace>)> {
        Ok((self.worker()?, self.incarnation()?, self.keyspace()?))
    }

    fn timestamp(&mut self) -> Decoded<Timestamp> {
        Ok(Timestamp {
            hlc: Hlc::from_bits(self.rows().u64()?),
            replica_id: self.replica_id()?,
        })
    }

    fn optional_timestamp(&mut self) -> Decoded<Option<Timestamp>> {
        if self.rows().flag()? {
            self.timestamp().map(Some)
        } else {
            Ok(None)
        }
    }

    fn rank(&mut self) -> Decoded<Rank> {
        Ok(Rank {
            timestamp: self.timestamp()?,
            depth: self.rows().u32()?,
        })
    }
}

impl WriteNames for ByteWriter {
    fn rows(&mut self) -> &mut ByteWriter {
        self
    }

    fn text(&mut self, text: &str) {
        self.u16(u16::try_from(text.len()).expect("names are bounded"));
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn replica_id(&mut self, replica_id: ReplicaId) {
        self.u128(replica_id.0);
    }
}

impl<'a> ReadNames<'a> for ByteReader<'a> {
    fn rows(&mut self) -> &mut Self {
        self
    }

    fn text(&mut self) -> Decoded<SmolStr> {
        self.str().map(SmolStr::new)
    }

    fn replica_id(&mut self) -> Decoded<ReplicaId> {
        self.u128().map(ReplicaId)
    }
}
