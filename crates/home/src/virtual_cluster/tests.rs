//! Header rewriting with real messages, unusual encodings and hostile bytes.

use meridian_etcd_api::{
    etcdserverpb::{
        PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
        WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    mvccpb::KeyValue,
};
use meridian_runtime::TaskGroup;
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::{
    ReadIndex,
    embedded::{EmbeddedConfig, EmbeddedHome},
};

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
    let (id, message) = (AtomicU64::new(UNSET), bytes_of(&range(1)));
    let passed = rewrite_response(message.clone(), &id, 0, HeaderLocation::Top);
    assert_eq!(
        passed.as_ptr(),
        message.as_ptr(),
        "the same bytes, not a copy"
    );
    id.store(1, Ordering::Relaxed);
    let passed = rewrite_response(message.clone(), &id, 0, HeaderLocation::Top);
    assert_eq!(
        passed.as_ptr(),
        message.as_ptr(),
        "the same bytes, not a copy"
    );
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

/// Returns the cluster id in the next watch response.
async fn watched(replies: &mut Replies) -> u64 {
    let response = replies.messages.next().await.unwrap().unwrap();
    let response = WatchResponse::decode(response).unwrap();
    response.header.unwrap().cluster_id
}

#[tokio::test]
async fn all_responses_use_the_id_once_it_is_set() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = TaskGroup::root("test");
    let config = EmbeddedConfig {
        dir: dir.path().to_owned(),
        name: "dev".to_owned(),
        client_urls: Vec::new(),
    };
    let home = EmbeddedHome::open(config, &tasks).unwrap();
    let home = VirtualCluster::new(home.clone(), home);
    let own = home.read_index(ReadIndex::Anonymous).await.unwrap();
    let watch = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: b"a".to_vec().into(),
            ..WatchCreateRequest::default()
        })),
    };
    let requests = futures_util::stream::iter([bytes_of(&watch)]);
    let call = StreamCall {
        method: Method::Watch,
        metadata: tonic::metadata::MetadataMap::new(),
        requests: requests.chain(futures_util::stream::pending()).boxed(),
    };
    let mut replies = home.stream(call).await.unwrap();
    assert_eq!(watched(&mut replies).await, own.cluster_id);

    home.set_cluster_id(VIRTUAL);
    let put = PutRequest {
        key: b"a".to_vec().into(),
        ..PutRequest::default()
    };
    let put = Call::new(Method::KvPut, bytes_of(&put));
    let reply = home.unary(put).await.unwrap();
    assert!(!reply.metadata.contains_key(EPOCH));
    let response = PutResponse::decode(reply.message).unwrap();
    home.set_epoch(3);
    assert_eq!(response.header.unwrap().cluster_id, VIRTUAL);
    assert_eq!(watched(&mut replies).await, VIRTUAL);
    let observed = home.read_index(ReadIndex::Anonymous).await.unwrap();
    assert_eq!(
        (observed.cluster_id, observed.member_id),
        (VIRTUAL, own.member_id)
    );
    let read = RangeRequest {
        key: b"a".to_vec().into(),
        ..RangeRequest::default()
    };
    let read = Call::new(Method::KvRange, bytes_of(&read));
    let reply = home.unary(read).await.unwrap();
    assert_eq!(reply.metadata.get(EPOCH).unwrap(), "3");
    let response = RangeResponse::decode(reply.message).unwrap();
    assert_eq!(
        (response.header.unwrap().cluster_id, response.count),
        (VIRTUAL, 1)
    );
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
