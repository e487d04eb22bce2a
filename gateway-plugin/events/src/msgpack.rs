//! A zero-copy pull parser for [MessagePack](https://github.com/msgpack/msgpack/blob/master/spec.md).
//!
//! The parser is safe to use on untrusted input: it never allocates or recurses, and checks every length against the
//! remaining bytes.

use bytes::Buf as _;
use rmp::Marker;

use super::Malformed;

/// The unread part of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a>(&'a [u8]);

/// A scalar value, or the header of an array or map whose items follow in the input.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Value<'a> {
    Nil,
    Bool(bool),
    /// The 64 bits of a signed or unsigned integer.
    Int(u64),
    Float(f64),
    Text(&'a str),
    Bin(&'a [u8]),
    /// An array header, with the number of items.
    Array(usize),
    /// A map header, with the number of key-value pairs.
    Map(usize),
    /// An extension value, whose contents are skipped.
    Ext,
}

impl Value<'_> {
    /// Returns how many of the following values are direct children of this one.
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

    /// Reads a big-endian length prefix of `length_bytes` bytes, followed by that many bytes of data.
    fn take_prefixed(&mut self, length_bytes: usize) -> Result<&'a [u8], Malformed> {
        let length = self.0.try_get_uint(length_bytes)?;
        self.take(length as usize)
    }

    /// Reads the next scalar or container header. A container's item count never exceeds the number of remaining bytes,
    /// so it is safe to allocate for.
    pub(super) fn next(&mut self) -> Result<Value<'a>, Malformed> {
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
            Marker::FixStr(bytes) => parse_text(self.take(bytes.into())?)?,
            Marker::Str8 => parse_text(self.take_prefixed(1)?)?,
            Marker::Str16 => parse_text(self.take_prefixed(2)?)?,
            Marker::Str32 => parse_text(self.take_prefixed(4)?)?,
            Marker::Bin8 => Value::Bin(self.take_prefixed(1)?),
            Marker::Bin16 => Value::Bin(self.take_prefixed(2)?),
            Marker::Bin32 => Value::Bin(self.take_prefixed(4)?),
            Marker::FixArray(items) => Value::Array(items.into()),
            Marker::Array16 => Value::Array(self.0.try_get_uint(2)? as usize),
            Marker::Array32 => Value::Array(self.0.try_get_uint(4)? as usize),
            Marker::FixMap(pairs) => Value::Map(pairs.into()),
            Marker::Map16 => Value::Map(self.0.try_get_uint(2)? as usize),
            Marker::Map32 => Value::Map(self.0.try_get_uint(4)? as usize),
            Marker::FixExt1 => self.skip_fixed_ext(1)?,
            Marker::FixExt2 => self.skip_fixed_ext(2)?,
            Marker::FixExt4 => self.skip_fixed_ext(4)?,
            Marker::FixExt8 => self.skip_fixed_ext(8)?,
            Marker::FixExt16 => self.skip_fixed_ext(16)?,
            Marker::Ext8 => self.skip_ext(1)?,
            Marker::Ext16 => self.skip_ext(2)?,
            Marker::Ext32 => self.skip_ext(4)?,
            Marker::Reserved => return Err(Malformed),
        };

        // Every item takes at least one byte.
        if value.items() > self.remaining() {
            Err(Malformed)
        } else {
            Ok(value)
        }
    }

    /// Skips an extension value with `data_bytes` of data, which are preceded by a type byte.
    fn skip_fixed_ext(&mut self, data_bytes: usize) -> Result<Value<'a>, Malformed> {
        self.take(1 + data_bytes)?;
        Ok(Value::Ext)
    }

    /// Skips an extension value that starts with a length prefix of `length_bytes` bytes.
    fn skip_ext(&mut self, length_bytes: usize) -> Result<Value<'a>, Malformed> {
        self.take_prefixed(length_bytes)?;
        // The length does not include the type byte.
        self.take(1)?;
        Ok(Value::Ext)
    }

    /// Consumes the next value, including everything nested in it, and returns a cursor over exactly those bytes.
    pub(super) fn take_value(&mut self) -> Result<Self, Malformed> {
        let start = self.0;

        // Counting the unread values avoids recursion, so deep nesting cannot overflow the stack.
        let mut unread_values = 1;
        while unread_values > 0 {
            unread_values -= 1;
            unread_values += self.next()?.items();
            if unread_values > self.remaining() {
                return Err(Malformed);
            }
        }

        let consumed = start.len() - self.remaining();
        Ok(Self(&start[..consumed]))
    }
}

impl Default for Cursor<'_> {
    /// Returns a cursor over a single nil value.
    fn default() -> Self {
        const NIL: u8 = 0xc0;
        Self(&[NIL])
    }
}

fn parse_text(bytes: &[u8]) -> Result<Value<'_>, Malformed> {
    std::str::from_utf8(bytes)
        .map(Value::Text)
        .map_err(|_| Malformed)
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
            assert!(Cursor::new(bytes).take_value().is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn deep_nesting_takes_no_stack() {
        let mut bytes = vec![0x91; 1_000_000];
        bytes.push(0xc0);
        let mut cursor = Cursor::new(&bytes);
        assert_eq!(
            cursor.take_value().map(|value| value.remaining()),
            Ok(bytes.len())
        );
        assert_eq!(cursor.remaining(), 0);
    }
}
