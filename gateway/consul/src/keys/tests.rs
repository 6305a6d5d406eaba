//! Keys there and back.

use proptest::prelude::*;

use super::*;

#[test]
fn a_name_with_a_slash_stays_one_segment() {
    let key = service("us", "Web/1", "a%b/c");
    assert_eq!(key, b"meridian/v1/consul/service/us/web%2f1/a%25b%2fc");
    assert_eq!(
        Place::parse(&key),
        Some(Place::Service {
            region: "us".into(),
            node: "web/1".into(),
            id: "a%b/c".into()
        })
    );
}

#[test]
fn the_end_of_a_prefix_is_the_next_key_that_does_not_begin_with_it() {
    assert_eq!(prefix_end(b"a/"), b"a0");
    assert_eq!(prefix_end(&[b'a', 0xff]), b"b");
    assert_eq!(prefix_end(&[0xff]), [0]);
}

proptest! {
    #[test]
    fn every_name_comes_back_folded(region in "[a-z0-9-]{1,8}", node in ".{1,20}", id in ".{1,20}") {
        let place = Place::parse(&check(&region, &node, &id));
        prop_assert_eq!(place, Some(Place::Check {
            region, node: node.to_lowercase(), id: id.to_lowercase(),
        }));
    }

    #[test]
    fn any_bytes_are_a_place_or_none(key in proptest::collection::vec(any::<u8>(), 0..64)) {
        let _ = Place::parse(&key);
        let _ = Place::parse(&[PREFIX.as_bytes(), &key].concat());
    }
}
