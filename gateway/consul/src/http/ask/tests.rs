//! Requests as clients write them.

use proptest::prelude::*;

use super::*;

fn ask(uri: &str) -> Result<Request, ApiError> {
    let request = http::Request::builder()
        .uri(uri)
        .header("X-Consul-Token", "t");
    let (parts, ()) = request.body(()).expect("a request").into_parts();
    Request::new(&parts, Bytes::new(), [127, 0, 0, 1].into())
}

#[test]
fn a_key_keeps_its_slashes_and_a_parameter_its_spaces() {
    let ask = ask("/v1/kv/a%2Fb//c+d/?recurse&filter=a+%3D%3D+b&tag=x&tag=y").expect("an ask");
    assert_eq!(ask.path, "/v1/kv/a/b//c+d/");
    assert_eq!(ask.param("filter"), Some("a == b"));
    assert_eq!(ask.all("tag").collect::<Vec<_>>(), ["x", "y"]);
    assert!(ask.has("recurse") && ask.non_empty("recurse").is_none());
    assert_eq!(ask.token(), Some("t"));
}

#[test]
fn a_path_that_cannot_be_printed_is_refused() {
    assert_eq!(
        ask("/v1/kv/a%0ab").map_err(|r| r.status.as_u16()).err(),
        Some(400)
    );
}

proptest! {
    #[test]
    fn any_path_is_taken_or_refused(text in "[!-~]{0,40}") {
        if let Ok(uri) = format!("/v1/kv/{text}").parse::<http::Uri>() {
            let _ = ask(&uri.to_string());
        }
    }
}
