//! The wire format for values that contain strings or replica IDs: worker IDs, incarnations, keyspaces and timestamps.
//!
//! Ops encode strings and replica IDs inline. Repair messages repeat them often, and use dictionary encoding instead.
//! The traits in this file let both formats share the rest of the code.

use std::sync::Arc;

use smol_str::SmolStr;

use super::bytes::{ByteReader, ByteWriter, Decoded};
use crate::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use crate::keyspace::{HashKeyId, HashScheme, Keyspace, Unit};
use crate::limits::BLOCK_UNITS_MAX;
use crate::timestamp::{Hlc, Timestamp, Watermark};

/// Writes composite values. The implementation decides how strings and replica IDs are encoded.
pub(super) trait WriteNames {
    /// Returns the underlying writer, for plain integers.
    fn body(&mut self) -> &mut ByteWriter;
    fn text(&mut self, text: &str);
    fn replica_id(&mut self, replica_id: ReplicaId);

    fn worker(&mut self, worker: &WorkerId) {
        self.text(worker.name());
        self.body().u16(worker.rank());
    }

    fn incarnation(&mut self, incarnation: &Incarnation) {
        self.body().u64(incarnation.counter);
        self.text(incarnation.boot_id.as_str());
    }

    fn keyspace(&mut self, keyspace: &Keyspace) {
        self.text(keyspace.model.as_str());
        let body = self.body();
        body.u8(keyspace.unit.to_byte());
        body.u32(keyspace.block_units);
        body.u8(keyspace.scheme.0);
        body.u64(keyspace.key_id.0);
    }

    fn holder(&mut self, worker: &WorkerId, incarnation: &Incarnation, keyspace: &Keyspace) {
        self.worker(worker);
        self.incarnation(incarnation);
        self.keyspace(keyspace);
    }

    fn timestamp(&mut self, timestamp: Timestamp) {
        self.body().u64(timestamp.hlc.to_bits());
        self.replica_id(timestamp.replica_id);
    }

    fn optional_timestamp(&mut self, timestamp: Option<Timestamp>) {
        self.body().flag(timestamp.is_some());
        if let Some(timestamp) = timestamp {
            self.timestamp(timestamp);
        }
    }

    fn watermark(&mut self, watermark: Watermark) {
        self.timestamp(watermark.timestamp);
        self.body().u32(watermark.depth);
    }
}

/// Reads and validates the values that [`WriteNames`] writes.
pub(super) trait ReadNames<'a> {
    /// Returns the underlying reader, for plain integers.
    fn body(&mut self) -> &mut ByteReader<'a>;
    fn text(&mut self) -> Decoded<SmolStr>;
    fn replica_id(&mut self) -> Decoded<ReplicaId>;

    fn worker(&mut self) -> Decoded<WorkerId> {
        let invalid_name = self.body().error_here();
        let name = self.text()?;
        let rank = self.body().u16()?;
        WorkerId::decoded(name, rank).map_err(|_| invalid_name)
    }

    fn incarnation(&mut self) -> Decoded<Incarnation> {
        let invalid_incarnation = self.body().error_here();
        let counter = self.body().u64()?;
        let boot_id = BootId::decoded(self.text()?).map_err(|_| invalid_incarnation)?;
        Ok(Incarnation { counter, boot_id })
    }

    /// Reads a keyspace, which holds the settings that block hashes depend on. Rejects an invalid model name, unit or
    /// block size.
    fn keyspace(&mut self) -> Decoded<Arc<Keyspace>> {
        let invalid_keyspace = self.body().error_here();
        let model = ModelName::decoded(self.text()?).map_err(|_| invalid_keyspace)?;

        let body = self.body();
        let unit = Unit::from_byte(body.u8()?).ok_or(invalid_keyspace)?;
        let block_units = body.u32()?;
        if !(1..=BLOCK_UNITS_MAX).contains(&block_units) {
            return Err(invalid_keyspace);
        }

        let scheme = HashScheme(body.u8()?);
        let key_id = HashKeyId(body.u64()?);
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
            hlc: Hlc::from_bits(self.body().u64()?),
            replica_id: self.replica_id()?,
        })
    }

    fn optional_timestamp(&mut self) -> Decoded<Option<Timestamp>> {
        if self.body().flag()? {
            self.timestamp().map(Some)
        } else {
            Ok(None)
        }
    }

    fn watermark(&mut self) -> Decoded<Watermark> {
        Ok(Watermark {
            timestamp: self.timestamp()?,
            depth: self.body().u32()?,
        })
    }
}

impl WriteNames for ByteWriter {
    fn body(&mut self) -> &mut ByteWriter {
        self
    }

    fn text(&mut self, text: &str) {
        self.u16(u16::try_from(text.len()).expect("a name's length should fit in a u16"));
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn replica_id(&mut self, replica_id: ReplicaId) {
        self.u128(replica_id.0);
    }
}

impl<'a> ReadNames<'a> for ByteReader<'a> {
    fn body(&mut self) -> &mut Self {
        self
    }

    fn text(&mut self) -> Decoded<SmolStr> {
        self.str().map(SmolStr::new)
    }

    fn replica_id(&mut self) -> Decoded<ReplicaId> {
        self.u128().map(ReplicaId)
    }
}
