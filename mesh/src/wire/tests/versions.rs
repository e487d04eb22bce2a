//! Frames of adjacent wire versions: appended fields are skipped, and missing ones have their defaults.

use super::*;

/// A field of a later version: `{"a": [1, nil, "b", bin(7)]}`.
const FIELD: &[u8] = b"\x81\xa1a\x94\x01\xc0\xa1b\xc4\x01\x07";

/// Copies one MessagePack value, and appends [`FIELD`] to each array that is a struct. `is_struct` has one answer for
/// each array.
fn append(from: &mut &[u8], to: &mut Vec<u8>, is_struct: &mut impl FnMut() -> bool) {
    let (length, head) = match **from {
        [marker @ 0x90..=0x9f, ..] => (u16::from(marker & 0xf), 1),
        [0xdc, high, low, ..] => (u16::from_be_bytes([high, low]), 3),
        // The variant of an enum.
        [0x81, ..] => {
            to.push(0x81);
            *from = &from[1..];
            append(from, to, is_struct);
            return append(from, to, is_struct);
        }
        _ => {
            let before = *from;
            let mut reader = rmp_serde::Deserializer::new(&mut *from);
            serde::de::IgnoredAny::deserialize(&mut reader).expect("a value");
            return to.extend_from_slice(&before[..before.len() - from.len()]);
        }
    };
    let is_extended = is_struct();
    *from = &from[head..];
    to.push(0xdc);
    to.extend_from_slice(&(length + u16::from(is_extended)).to_be_bytes());
    (0..length).for_each(|_| append(from, to, is_struct));
    if is_extended {
        to.extend_from_slice(FIELD);
    }
}

/// Returns for each array of a message whether it is a struct: with field names, a struct is a map instead.
fn structs(message: &Message) -> Vec<bool> {
    struct Shapes<'a>(&'a mut Vec<bool>);
    impl Shapes<'_> {
        fn read(&mut self, from: &mut &[u8]) {
            let (length, head, is_map) = match **from {
                [marker @ 0x80..=0x9f, ..] => (u16::from(marker & 0xf), 1, marker < 0x90),
                [marker @ (0xdc | 0xde), high, low, ..] => {
                    (u16::from_be_bytes([high, low]), 3, marker == 0xde)
                }
                _ => {
                    let mut reader = rmp_serde::Deserializer::new(from);
                    serde::de::IgnoredAny::deserialize(&mut reader).expect("a value");
                    return;
                }
            };
            self.0.push(is_map);
            *from = &from[head..];
            (0..length << u8::from(is_map)).for_each(|_| self.read(from));
        }
    }
    let (named, mut shapes) = (rmp_serde::to_vec_named(message), Vec::new());
    Shapes(&mut shapes).read(&mut &named.expect("encodes")[..]);
    // The outermost map is the variant of the message.
    shapes.split_off(1)
}

#[test]
fn a_field_that_is_appended_to_every_struct_changes_no_message() {
    for (kind, message) in messages() {
        let (frame, structs) = (message.encode(), structs(&message));
        let (mut later, mut answers) = (frame[..2].to_vec(), structs.iter().copied());
        let mut is_struct = || answers.next().expect("an answer for each array");
        append(&mut &frame[2..], &mut later, &mut is_struct);
        let fields = later.windows(FIELD.len()).filter(|bytes| *bytes == FIELD);
        // A summary has itself, counts, counters, routing, a model, a problem, a peer, a worker, a feed and its report.
        let expected = if kind == "summary" { 10 } else { 1 };
        assert!(fields.count() >= expected, "{kind}");
        assert_eq!(Message::decode(&later), Ok(message), "{kind}");
    }
}

#[test]
fn the_golden_frames_of_all_supported_versions_are_read() {
    for version in WIRE_VERSION_MIN..=WIRE_VERSION {
        let frames = golden("frames", version);
        assert!(!frames.is_empty(), "version {version} has no golden file");

        for (kind, bytes) in frames.lines().filter_map(|line| line.split_once(' ')) {
            let decoded = Message::decode(&unhex(bytes));
            assert!(decoded.is_ok(), "{kind} of version {version}: {decoded:?}");
        }
    }
}

#[test]
fn a_later_version_reads_a_missing_last_field_as_its_default() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Later {
        RepairEnd(LaterEnd),
    }
    #[derive(Debug, PartialEq, Deserialize)]
    struct LaterEnd {
        session: u64,
        #[serde(default)]
        reason: Option<String>,
    }
    let read = |frame: &str| decode_envelope::<Later>(&unhex(frame)[2..]);
    let later = |reason| Ok(Later::RepairEnd(LaterEnd { session: 1, reason }));
    let (old, new) = (
        "060081a9526570616972456e649101",
        "060081a9526570616972456e649201a178",
    );
    assert_eq!(read(old), later(None));
    assert_eq!(read(new), later(Some("x".to_owned())));
    assert_eq!(Message::decode(&unhex(new)), Message::decode(&unhex(old)));
}

#[test]
fn an_appended_field_cannot_nest_without_a_limit() {
    let frame = unhex("060081a9526570616972456e649201");
    let deep = [&frame[..], &[0x91; 10_000], &[0]].concat();
    assert_eq!(
        Message::decode(&deep),
        Err(FrameRejection::Malformed { offset: 2 })
    );
}
