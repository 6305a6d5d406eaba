//! The limiter's rules. `tests/it/limits.rs` checks them on a running gateway.

use bytes::Bytes;
use http::{Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Full};

use super::*;

fn limiter(resource: Resource, per_client: usize, total: usize) -> Arc<Limiter> {
    Limiter::new(ClientLimits::default().with(resource, Limit { per_client, total }))
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

async fn respond(account: &Arc<Account>, bytes: usize) -> Response<MeteredBody<Full<Bytes>>> {
    fn rejection() -> Response<Full<Bytes>> {
        Response::builder()
            .status(429)
            .body(Full::default())
            .unwrap()
    }
    let request = Request::builder().version(Version::HTTP_2).body(());
    let handle = |_| async move {
        match reserve_response(bytes, ResponseKind::Range) {
            Ok(()) => Response::new(Full::from(vec![0; bytes])),
            Err(_) => rejection(),
        }
    };
    serve(account, request.unwrap(), |_, _| rejection(), handle)
        .await
        .unwrap()
}

#[test]
fn heavy_clients_leave_a_reserve_for_light_ones() {
    let limiter = limiter(Resource::Watches, 640, 800);
    let charge = |peer, amount| limiter.account(ip(peer)).charge(Resource::Watches, amount);
    let first = charge("10.0.0.1", 640).unwrap();
    assert_eq!(charge("10.0.0.1", 1).unwrap_err().scope, "per_client");
    let second = charge("10.0.0.2", 60).unwrap();
    assert_eq!(charge("10.0.0.2", 1).unwrap_err().scope, "total");
    assert!(charge("10.0.0.3", 10).is_ok());
    assert!(charge("10.0.0.3", 11).is_err());
    drop((first, second));
    assert!(limiter.clients.lock().is_empty());
    assert!(limiter.used.iter().all(|used| used.load(Relaxed) == 0));
}

#[test]
fn a_client_is_an_ipv4_address_or_an_ipv6_network() {
    let limiter = limiter(Resource::Connections, 1, 100);
    for (first, second, same) in [
        ("10.0.0.1", "::ffff:10.0.0.1", true),
        ("::ffff:10.0.0.1", "::ffff:10.0.0.2", false),
        ("2001:db8::1", "2001:db8::2", true),
        ("2001:db8::1", "2001:db8:0:1::1", false),
    ] {
        let _first = limiter.connect(ip(first)).unwrap();
        let charge = limiter.connect(ip(second)).unwrap();
        assert_eq!(charge.account.is_rejected(), same, "{first} {second}");
    }
}

#[test]
fn connections_leave_file_descriptors_for_the_node() {
    let fitted = |files| {
        let limit = ClientLimits::default().fit_to(files).limits[Resource::Connections as usize];
        (limit.per_client, limit.total)
    };
    assert_eq!(fitted(1024), (341, 512));
    assert_eq!(fitted(1 << 20), (10_240, 32_768));
}

#[tokio::test]
async fn one_response_at_a_time_may_exceed_the_client_limit() {
    let account = limiter(Resource::ResponseBytes, 100_000, 1_000_000).account(ip("10.0.0.1"));
    let unwritten = respond(&account, 300_000).await.frame().await.unwrap();
    assert_eq!(respond(&account, 300_000).await.status(), 429);
    assert_eq!(respond(&account, 40_000).await.status(), StatusCode::OK);
    drop(unwritten);
    assert_eq!(respond(&account, 300_000).await.status(), StatusCode::OK);
    assert_eq!(respond(&account, 900_000).await.status(), 429);
}

#[tokio::test]
async fn a_response_without_a_body_counts_until_its_headers_are_written() {
    let account = limiter(Resource::Streams, 1, 100).account(ip("10.0.0.1"));
    let (unwritten, _) = respond(&account, 0).await.into_parts();
    assert_eq!(respond(&account, 0).await.status(), 429);
    drop(unwritten);
    assert_eq!(respond(&account, 0).await.status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_is_shared_by_a_network_and_refills() {
    let allowed = |rate: &RateLimit| {
        (0..100)
            .filter(|n| rate.allow([10, 0, 0, *n].into()))
            .count()
    };
    let rate = RateLimit::new(10);
    assert_eq!(allowed(&rate), 10);
    tokio::time::advance(Duration::from_millis(500)).await;
    assert_eq!(allowed(&rate), 5);
    assert_eq!(allowed(&RateLimit::new(0)), 100);
}
