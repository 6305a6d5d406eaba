//! Header rewriting with real messages, unusual encodings and hostile bytes.

use meridian_etcd_api::{
    etcdserverpb::{RangeResponse, RangeStreamResponse, ResponseHeader},
    mvccpb::KeyValue,
};

use proptest::prelude::*;
use prost::Message;

use super::*;

const VIRTUAL: u64 = 0xfeed_5eed_0dd5_ca1e;

fn header(cluster_id: u64) -> ResponseHeader {
    ResponseHeader {
        cluster_id,
        member_id: 9,
        revision: 1042,
        raft_term: 3,
    }
}

fn range(cluster_id: u64) -> RangeResponse {
    RangeResponse {
        header: Some(header(cluster_id)),
        kvs: vec![KeyValue {
            key: b"key".to_vec().into(),
            value: vec![7; 300].into(),
            ..KeyValue::default()
        }],
        more: true,
        count: 12,
    }
}

fn bytes_of(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn top(message: &Bytes, id: u64) -> Option<Bytes> {
    with_cluster_id(message, id, HeaderLocation::Top)
}

#[test]
fn only_the_cluster_id_differs() {
    for (from, to) in [(1, VIRTUAL), (VIRTUAL, 1), (VIRTUAL, VIRTUAL - 1), (0, 5)] {
        let patched = top(&bytes_of(&range(from)), to).unwrap();
        assert_eq!(patched, bytes_of(&range(to)), "{from:x} to {to:x}");
    }
}

#[test]
fn response_is_not_copied_if_nothing_changes() {
    assert_eq!(top(&bytes_of(&range(VIRTUAL)), VIRTUAL), None);
    let headless = RangeResponse {
        header: None,
        ..range(1)
    };
    assert_eq!(top(&bytes_of(&headless), VIRTUAL), None);
    assert_eq!(top(&Bytes::new(), VIRTUAL), None);
    for id in [0, 1] {
        let cluster = VirtualCluster {
            id,
            ..VirtualCluster::default()
        };
        let message = bytes_of(&range(1));
        let passed = cluster.rewrite_message(Method::KvRange, message.clone());
        assert_eq!(
            passed.as_ptr(),
            message.as_ptr(),
            "the same bytes, not a copy"
        );
    }
}

#[test]
fn nested_range_stream_header_is_rewritten() {
    let wrapped = |id| RangeStreamResponse {
        range_response: Some(range(id)),
    };
    let patched = with_cluster_id(&bytes_of(&wrapped(3)), VIRTUAL, HeaderLocation::Wrapped);
    assert_eq!(patched.unwrap(), bytes_of(&wrapped(VIRTUAL)));
}

#[test]
fn legal_but_unusual_encodings_keep_their_other_bytes() {
    // An unknown field 200 before the header, the header's length in two bytes, its id after another
    // field, an unknown field behind.
    let before = [0xc2, 0x0c, 0x02, 0xaa, 0xbb];
    let header = [0x10, 0x09, 0x08, 0x05, 0x7d, 1, 2, 3, 4];
    let after = [0x12, 0x01, 0x61];
    let complete = |header: &[u8], length: &[u8]| {
        let tag: &[u8] = &[0x0a];
        Bytes::from([&before, tag, length, header, &after].concat())
    };
    let patched = top(&complete(&header, &[0x89, 0x00]), 300).unwrap();
    let expected = [0x10, 0x09, 0x08, 0xac, 0x02, 0x7d, 1, 2, 3, 4];
    assert_eq!(patched, complete(&expected, &[0x0a]));
}

proptest! {
    #[test]
    fn rewrite_is_safe_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..64), id in 1u64.., wrapped in any::<bool>()) {
        let at = if wrapped { HeaderLocation::Wrapped } else { HeaderLocation::Top };
        let message = Bytes::from(bytes);
        if let Some(patched) = with_cluster_id(&message, id, at) {
            prop_assert_eq!(with_cluster_id(&patched, id, at), None, "rewriting is idempotent");
        }
    }

    #[test]
    fn rewrite_changes_only_the_id(from in any::<u64>(), to in 1u64.., value in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut response = range(from);
        response.kvs[0].value = value.into();
        let patched = top(&bytes_of(&response), to).unwrap_or_else(|| bytes_of(&response));
        response.header = Some(header(to));
        prop_assert_eq!(RangeResponse::decode(patched).unwrap(), response);
    }
}
