//! Goal: the home is asked for the very permission that the watch needs, and for nothing else.

use meridian_home::Reach;

use super::*;

#[test]
fn the_question_names_the_range_of_the_watch_and_never_reads_it() {
    for (key, range_end, asked) in [("a", "b", "a"), ("a", "", "a"), ("", "\0", "\0")] {
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: 7,
            ..Default::default()
        };
        let question = question(&create);
        assert!(question.compare.is_empty() && question.success.is_empty());
        let ranges: Vec<_> = question.failure.iter().map(|op| &op.request).collect();
        let range = RangeRequest {
            key: asked.into(),
            range_end: range_end.into(),
            ..Default::default()
        };
        assert_eq!(ranges, [&Some(Request::RequestRange(range))]);
        // So it does not wait for a move that holds writes.
        let call = HomeCall::new(Method::KvTxn, question.encode_to_vec().into());
        assert_eq!(Reach::of(&call), Reach::Reads);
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
