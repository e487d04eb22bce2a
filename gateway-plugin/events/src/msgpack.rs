//! A cursor over MessagePack data. It allocates no memory, and compares each length with the remaining bytes.
//!
//! Format: the [specification](https://github.com/msgpack/msgpack/blob/master/spec.md).

use bytes::Buf as _;
use rmp::Marker;

use super::Malformed;

/// Position in a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a>(&'a [u8]);

/// A value. The items of an array or a map follow it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Value<'a> {
    Nil,
    Bool(bool),
    /// The 64 bits of a signed or unsigned integer.
    Int(u64),
    Float(f64),
    Text(&'a str),
    Bin(&'a [u8]),
    /// Number of items.
    Array(usize),
    /// Number of pairs.
    Map(usize),
    Ext,
}

impl Value<'_> {
    /// Returns the number of values that follow as its items.
    const fn items(&self) -> usize {
        if let Self::Array(items) = self {
            *items
        } else if let Self::Map(pairs) = self {
            2 * *pairs
        } else {
            0
        }
    }
}

impl<'a> Cursor<'a> {
    /// A cursor over the value nil.
    pub(super) const NIL: Self = Self(&[0xc0]);

    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Returns the number of remaining bytes.
    pub(super) const fn remaining(&self) -> usize {
        self.0.len()
    }

    fn take(&mut self, bytes: usize) -> Result<&'a [u8], Malformed> {
        let (head, rest) = self.0.split_at_checked(bytes).ok_or(Malformed)?;
        self.0 = rest;
        Ok(head)
    }

    /// Reads a length of `length_bytes` bytes, and the bytes after it.
    fn sized(&mut self, length_bytes: usize) -> Result<&'a [u8], Malformed> {
        let length = self.0.try_get_uint(length_bytes)?;
        self.take(length as usize)
    }

    /// Reads the next value. An array or a map has at most as many items as there are remaining bytes.
    pub(super) fn next(&mut self) -> Result<Value<'a>, Malformed> {
        let text = |bytes| {
            std::str::from_utf8(bytes)
                .map(Value::Text)
                .map_err(|_| Malformed)
        };
        let value = match Marker::from_u8(self.0.try_get_u8()?) {
            Marker::Null => Value::Nil,
            Marker::True => Value::Bool(true),
            Marker::False => Value::Bool(false),
            Marker::FixPos(value) => Value::Int(value.into()),
            Marker::FixNeg(value) => Value::Int(i64::from(value) as u64),
            Marker::U8 => Value::Int(self.0.try_get_uint(1)?),
            Marker::U16 => Value::Int(self.0.try_get_uint(2)?),
            Marker::U32 => Value::Int(self.0.try_get_uint(4)?),
            Marker::U64 => Value::Int(self.0.try_get_uint(8)?),
            Marker::I8 => Value::Int(self.0.try_get_int(1)? as u64),
            Marker::I16 => Value::Int(self.0.try_get_int(2)? as u64),
            Marker::I32 => Value::Int(self.0.try_get_int(4)? as u64),
            Marker::I64 => Value::Int(self.0.try_get_int(8)? as u64),
            Marker::F32 => Value::Float(self.0.try_get_f32()?.into()),
            Marker::F64 => Value::Float(self.0.try_get_f64()?),
            Marker::FixStr(bytes) => text(self.take(bytes.into())?)?,
            Marker::Str8 => text(self.sized(1)?)?,
            Marker::Str16 => text(self.sized(2)?)?,
            Marker::Str32 => text(self.sized(4)?)?,
            Marker::Bin8 => Value::Bin(self.sized(1)?),
            Marker::Bin16 => Value::Bin(self.sized(2)?),
            Marker::Bin32 => Value::Bin(self.sized(4)?),
            Marker::FixArray(items) => Value::Array(items.into()),
            Marker::Array16 => Value::Array(self.0.try_get_uint(2)? as usize),
            Marker::Array32 => Value::Array(self.0.try_get_uint(4)? as usize),
            Marker::FixMap(pairs) => Value::Map(pairs.into()),
            Marker::Map16 => Value::Map(self.0.try_get_uint(2)? as usize),
            Marker::Map32 => Value::Map(self.0.try_get_uint(4)? as usize),
            // An extension has a byte for its type before its data.
            Marker::FixExt1 => self.take(2).map(|_| Value::Ext)?,
            Marker::FixExt2 => self.take(3).map(|_| Value::Ext)?,
            Marker::FixExt4 => self.take(5).map(|_| Value::Ext)?,
            Marker::FixExt8 => self.take(9).map(|_| Value::Ext)?,
            Marker::FixExt16 => self.take(17).map(|_| Value::Ext)?,
            Marker::Ext8 => self
                .sized(1)
                .and_then(|_| self.take(1))
                .map(|_| Value::Ext)?,
            Marker::Ext16 => self
                .sized(2)
                .and_then(|_| self.take(1))
                .map(|_| Value::Ext)?,
            Marker::Ext32 => self
                .sized(4)
                .and_then(|_| self.take(1))
                .map(|_| Value::Ext)?,
            Marker::Reserved => return Err(Malformed),
        };
        if value.items() > self.remaining() {
            Err(Malformed)
        } else {
            Ok(value)
        }
    }

    /// Reads the next value with all its items, and returns a cursor over it.
    pub(super) fn value(&mut self) -> Result<Self, Malformed> {
        let whole = self.0;
        let mut due = 1;
        while due > 0 {
            due = due - 1 + self.next()?.items();
            if due > self.remaining() {
                return Err(Malformed);
            }
        }
        Ok(Self(&whole[..whole.len() - self.remaining()]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_keep_their_64_bits() {
        fn read(bytes: &[u8]) -> Result<Value<'_>, Malformed> {
            Cursor::new(bytes).next()
        }
        assert_eq!(read(&[0x7f]), Ok(Value::Int(127)));
        assert_eq!(read(&[0xff]), Ok(Value::Int(u64::MAX)));
        assert_eq!(read(&[0xd0, 0x80]), Ok(Value::Int((-128_i64) as u64)));
        assert_eq!(read(&[0xcd, 1, 2]), Ok(Value::Int(258)));
        assert_eq!(
            read(&[0xcf, 255, 255, 255, 255, 255, 255, 255, 254]),
            Ok(Value::Int(u64::MAX - 1))
        );
        assert_eq!(
            read(&[0xd3, 255, 255, 255, 255, 255, 255, 255, 254]),
            Ok(Value::Int(u64::MAX - 1))
        );
    }

    #[test]
    fn lengths_beyond_the_end_are_rejected() {
        for bytes in [
            &[0xdd, 0xff, 0xff, 0xff, 0xff][..],
            &[0xdf, 0xff, 0xff, 0xff, 0xff, 1],
            &[0xdb, 0xff, 0xff, 0xff, 0xff],
            &[0xc6, 0, 0, 0, 9, 1],
            &[0xc9, 0xff, 0xff, 0xff, 0xff, 1],
            &[0x92, 1],
            &[0xc1],
            &[],
        ] {
            assert!(Cursor::new(bytes).value().is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn deep_nesting_takes_no_stack() {
        let mut bytes = vec![0x91; 1_000_000];
        bytes.push(0xc0);
        let mut cursor = Cursor::new(&bytes);
        assert_eq!(
            cursor.value().map(|value| value.remaining()),
            Ok(bytes.len())
        );
        assert_eq!(cursor.remaining(), 0);
    }
}
