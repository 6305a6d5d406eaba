//! Goal: the home is asked for the very permission that the watch needs, and for nothing else.

use meridian_home::CallClass;

use super::*;

#[test]
fn permission_check_names_the_watched_range_without_reading_it() {
    for (key, range_end, checked_key) in [("a", "b", "a"), ("a", "", "a"), ("", "\0", "\0")] {
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: 7,
            ..Default::default()
        };
        let txn = permission_txn(&create);
        assert!(txn.compare.is_empty() && txn.success.is_empty());
        let ranges: Vec<_> = txn.failure.iter().map(|op| &op.request).collect();
        let range = RangeRequest {
            key: checked_key.into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        assert_eq!(ranges, [&Some(Request::RequestRange(range))]);
        // So it does not wait for a move that holds writes.
        let call = HomeCall::new(Method::KvTxn, txn.encode_to_vec().into());
        assert_eq!(CallClass::of(&call), CallClass::Reads);
    }
}

#[test]
fn a_decoded_request_keeps_no_redundant_filters() {
    let create = WatchCreateRequest {
        filters: [1, 7].repeat(1000),
        ..Default::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let decoded = decode(Ok(request.encode_to_vec().into())).unwrap();
    let Some(RequestUnion::CreateRequest(create)) = decoded.request_union else {
        panic!("not a create request");
    };
    assert_eq!(create.filters, [1]);
    assert!(create.filters.capacity() < 16);
}
