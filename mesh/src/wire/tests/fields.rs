//! The parts of the wire format that sample frames cannot show: the order of fields that happen to have equal values,
//! the other variants of enums, and the layout of position rows.

use super::*;
use crate::version_vector::encode_positions;

/// Reads one MessagePack value, and collects the keys of all its maps in order.
fn collect_keys(from: &mut &[u8], keys: &mut Vec<String>) {
    let (length, head, is_map) = match **from {
        [marker @ 0x80..=0x9f, ..] => (u16::from(marker & 0xf), 1, marker < 0x90),
        [marker @ (0xdc | 0xde), high, low, ..] => {
            (u16::from_be_bytes([high, low]), 3, marker == 0xde)
        }
        _ => {
            let _: serde::de::IgnoredAny = rmp_serde::from_read(from).expect("a value");
            return;
        }
    };

    *from = &from[head..];
    for _ in 0..length {
        if is_map {
            keys.push(rmp_serde::from_read(&mut *from).expect("a name"));
        }
        collect_keys(from, keys);
    }
}

/// Fields are identified by position. Their names are not sent, so a renamed field only needs `#[serde(rename)]` here.
#[test]
fn the_order_of_fields_does_not_change() {
    let mut lines = String::new();
    for (_, message) in messages() {
        let named = rmp_serde::to_vec_named(&message).expect("encodes");
        let mut keys = Vec::new();
        collect_keys(&mut &named[..], &mut keys);
        lines += &(keys.join(" ") + "\n");
    }
    assert_golden("fields", &lines);
}

/// Checks that the encoding of `released` is read as a `T`, and written again unchanged.
#[track_caller]
fn assert_read_as<T: Serialize + DeserializeOwned>(released: &impl Serialize) {
    let bytes = rmp_serde::to_vec(released).expect("encodes");
    let value: T = rmp_serde::from_slice(&bytes).expect("a known value");
    assert_eq!(rmp_serde::to_vec(&value).expect("encodes"), bytes);
}

#[test]
fn the_names_of_enum_variants_do_not_change() {
    for phase in ["joining", "clean", "dirty"] {
        assert_read_as::<Phase>(&phase);
    }
    for role in ["off", "leaving", "standby", "publisher"] {
        assert_read_as::<Role>(&role);
    }
    for health in ["stale", "bootstrapping", "gap", "exact"] {
        assert_read_as::<FeedHealth>(&health);
    }
    for source in ["wall", "alone", "file", "mesh"] {
        assert_read_as::<ClockReport>(&(1, 2, source, (3, 4)));
    }
}

#[test]
fn the_layout_of_a_position_row_does_not_change() {
    let row = encode_positions([(ReplicaId(0x0102), 0x0304)]);
    assert_eq!(
        hex(&row),
        "020100000000000000000000000000000403000000000000"
    );
}
