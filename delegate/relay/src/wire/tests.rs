//! Checks that the encoding of link messages stays compatible between releases. The `link` fuzz target covers malformed input.

use prost::Message;

use super::*;

fn position() -> LogPosition {
    LogPosition {
        epoch: 2,
        revision: 300,
    }
}

fn name() -> NodeName {
    NodeName {
        region: "eu".to_owned(),
        name: "gw-1".to_owned(),
    }
}

fn controls() -> Vec<Control> {
    let hello = Hello {
        protocol: PROTOCOL,
        name: Some(name()),
        relay: Some("gw-1:7471".to_owned()),
        at: Some(position()),
        instance: 9,
        cluster_id: 8,
        term: 7,
        ..Hello::default()
    };
    let welcome = Welcome {
        protocol: PROTOCOL,
        name: Some(name()),
        cluster_id: 8,
        head: Some(position()),
        instance: 9,
        term: 7,
        ..Welcome::default()
    };
    let beat = Heartbeat {
        at: Some(position()),
        term: 7,
        sequence: 5,
        acknowledged: 4,
        ..Heartbeat::default()
    };
    let assigned = WireAssignment {
        term: 7,
        delegate: Some(name()),
        relay: "gw-1:7471".to_owned(),
    };
    let complaint = Complaint {
        term: 7,
        reason: "silent".to_owned(),
    };
    let topology = Bytes::from_static(b"{}");
    let epoch = 3;
    let hello_moved = Hello {
        topology: topology.clone(),
        ..Hello::default()
    };
    let welcome_moved = Welcome {
        topology: topology.clone(),
        epoch,
        ..Welcome::default()
    };
    let beat_moved = Heartbeat {
        lacks_lease: true,
        ..Heartbeat::default()
    };
    let site_beat = Heartbeat {
        mirrored: Some(5),
        standby: Some(StandbyPosition {
            checksums: vec![7],
            ..StandbyPosition::default()
        }),
        ..Heartbeat::default()
    };
    let moved = MoveNotice {
        topology: topology.clone(),
        forwards: true,
        ..MoveNotice::default()
    };
    let moved_confirmed = MoveNotice {
        is_confirmed: true,
        ..MoveNotice::default()
    };
    [
        ControlBody::Hello(hello),
        ControlBody::Welcome(welcome),
        ControlBody::Heartbeat(beat),
        ControlBody::Assigned(assigned),
        ControlBody::Complaint(complaint),
        ControlBody::Hello(hello_moved),
        ControlBody::Welcome(welcome_moved),
        ControlBody::Heartbeat(beat_moved),
        ControlBody::Moved(moved),
        ControlBody::TopologyUpdate(TopologyUpdate { topology }),
        ControlBody::Heartbeat(site_beat),
        ControlBody::Moved(moved_confirmed),
    ]
    .into_iter()
    .map(Control::from)
    .collect()
}

#[test]
fn control_message_encoding_is_stable() {
    let golden = [
        "0a340802120a0a026575120467772d311a0967772d313a373437312205080210ac022909000000000000003108000000000000003807",
        "12290802120a0a026575120467772d311908000000000000002205080210ac022909000000000000003007",
        "1a0d0a05080210ac02100718052004",
        "22190807120a0a026575120467772d311a0967772d313a37343731",
        "2a0a0807120673696c656e74",
        "0a044a027b7d",
        "12063a027b7d4003",
        "1a027801",
        "32060a027b7d1001",
        "3a040a027b7d",
        "1a0c30054a080a00120407000000",
        "32021801",
    ];
    for (control, golden) in controls().iter().zip(golden) {
        assert_eq!(hex(&control.encode_to_vec()), golden, "{control:?}");
    }
}

#[test]
fn reply_encoding_is_stable() {
    let accepted = LogReply::new(Ok(SubscriptionHead::default()));
    assert_eq!(hex(&accepted.encode_to_vec()), "0a00");
    let rejected = SnapshotReply::new(Err(RejectReason::Behind.into()));
    assert_eq!(hex(&rejected.encode_to_vec()), "12020802");
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn unknown_fields_and_values_are_tolerated() {
    let mut bytes = controls()[2].encode_to_vec();
    // Unknown field 90.
    bytes.extend_from_slice(&[0xd2, 0x05, 0x01, 0xff]);
    assert_eq!(Control::decode(&bytes[..]).unwrap(), controls()[2]);
    assert_eq!(
        Control::decode(&[0xd2, 0x05, 0x01, 0xff][..]).unwrap().body,
        None
    );
    let reply = LogReply::default();
    assert_eq!(
        reply.into_result().unwrap_err().reason(),
        RejectReason::Unknown
    );
    let later = Rejection {
        reason: 99,
        compacted: 0,
        epoch: 0,
    };
    assert_eq!(later.reason(), RejectReason::Unknown);
}
