//! The bytes with which released gateways open a link and its streams. They must never change.

use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;

use crate::links::reauthentication::PROOF_STREAM;
use crate::shared::peer_rpc::QUESTION_STREAM;
use crate::transport::framing::Hello;

#[test]
fn the_layout_of_a_hello_does_not_change() {
    let hello = Hello {
        replica_id: ReplicaId(0x0102),
        dial: 0x0304,
        cluster: 0x0506,
        is_from_memory: true,
        advertised: "[fd00::1]:7080".parse().expect("an address"),
    };
    let released: [&[u8]; 6] = [
        b"covey\x01",
        b"\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
        b"\x04\x03\0\0\0\0\0\0",
        b"\x06\x05\0\0\0\0\0\0",
        b"\x01",
        b"[fd00::1]:7080",
    ];
    assert_eq!(hello.encode(), released.concat());
}

#[test]
fn the_first_byte_of_each_stream_does_not_change() {
    let classes = [Class::Push, Class::Control, Class::Repair];
    assert_eq!(classes.map(|class| class as u8), [0, 1, 2]);
    assert_eq!([QUESTION_STREAM, PROOF_STREAM], [0x40, 0x80]);
}
