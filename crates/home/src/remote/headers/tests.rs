//! What of a client's metadata reaches the home.

use super::*;

#[test]
fn hop_by_hop_list_is_sorted() {
    assert!(HOP_BY_HOP.is_sorted());
}

#[test]
fn only_end_to_end_metadata_is_forwarded() {
    let mut metadata = MetadataMap::new();
    for (name, value) in [
        ("token", "abc"),
        ("authorization", "Bearer abc"),
        ("hasleader", "true"),
        ("client-api-version", "3.5"),
        ("x-trace", "1"),
        ("grpc-timeout", "1S"),
        ("grpc-accept-encoding", "gzip"),
        ("te", "trailers"),
        ("user-agent", "grpc-go"),
        ("meridian-min-revision", "7"),
    ] {
        metadata.insert(name, value.parse().unwrap());
    }
    metadata.append("x-trace", "2".parse().unwrap());
    metadata.insert_bin(
        "x-data-bin",
        tonic::metadata::MetadataValue::from_bytes(&[0, 255]),
    );
    let forwarded = forwarded(&metadata);
    let mut names: Vec<_> = forwarded.as_ref().keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    assert_eq!(
        names,
        [
            "authorization",
            "client-api-version",
            "hasleader",
            "token",
            "x-data-bin",
            "x-trace"
        ]
    );
    assert_eq!(forwarded.get_all("x-trace").iter().count(), 2);
}
