//! Calls of a node whose certificate is restricted to key prefixes.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use meridian_embedded::EmbeddedHome;
use meridian_etcd_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use meridian_home::{Call, CallError, Method, StreamCall, scoped::restrict};
use meridian_keyspace::{KeyRange, KeyScope, Revision};
use meridian_runtime::TaskGroup;
use prost::Message;
use tonic::Code;

#[tokio::test]
async fn no_kind_of_call_reaches_keys_outside_the_scope() {
    let tasks = TaskGroup::root("test");
    let home = restrict(
        EmbeddedHome::start(&tasks),
        &KeyScope::of_prefixes([b"eu/".to_vec()]),
    );
    let first_reply = async |method, message: Vec<u8>| {
        let requests = stream::iter([message.into()])
            .chain(stream::pending())
            .boxed();
        let call = StreamCall {
            method,
            metadata: Default::default(),
            requests,
        };
        home.stream(call).await?.messages.next().await.unwrap()
    };
    let is_denied = |error: CallError| error.code == Code::PermissionDenied;
    for (key, end, outside) in [
        ("eu/a", "", false),
        ("eu/", "eu0", false),
        ("us/a", "", true),
        ("eu/", "eu1", true),
        ("eu/", "\0", true),
        ("eu", "eu0", true),
    ] {
        let range = pb::RangeRequest {
            key: key.into(),
            range_end: end.into(),
            ..Default::default()
        };
        let read = home.unary(Call::new(Method::KvRange, range.encode_to_vec().into()));
        assert_eq!(read.await.is_err_and(is_denied), outside, "{range:?}");

        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            ..Default::default()
        };
        let watch = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let watched = first_reply(Method::Watch, watch.encode_to_vec()).await;
        assert_eq!(watched.is_err_and(is_denied), outside, "{range:?}");

        let history = home.watch_range(
            KeyRange::from_wire(&range.key, &range.range_end),
            Revision::new(1),
        );
        assert_eq!(history.await.is_err(), outside, "{range:?}");
    }
    for method in [
        Method::MaintenanceSnapshot,
        Method::ClusterMemberAdd,
        Method::AuthDisable,
    ] {
        assert!(first_reply(method, Vec::new()).await.is_err_and(is_denied));
        assert!(
            home.unary(Call::new(method, Bytes::new()))
                .await
                .is_err_and(is_denied)
        );
    }
}
