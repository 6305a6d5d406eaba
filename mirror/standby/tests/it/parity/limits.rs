//! Tests that the largest and oddest revisions that etcd accepts can be mirrored into a standby with the same flags.
//!
//! Each round creates a *family* of keys that is several times as large as a request, and changes it with one request of the
//! maximum size. The mirror cannot replay such a revision key by key, and has to find a smaller equivalent.
//!
//! `cargo xtask campaign mirror-limits` runs these tests with other seeds and limits.

use std::collections::BTreeMap;

use fastrand::Rng;
use meridian_etcd_api::{
    Method,
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse, request_op::Request,
    },
};
use meridian_home::{
    Call, EtcdError, Inspection,
    cluster::{MIRROR_MARGIN_BYTES, RequestLimits, WriteOp},
};
use meridian_keyspace::{LeaseId, Revision};
use meridian_revlog::topology::{KEY, Topology};
use meridian_standby::{StandbyState, status::State};
use meridian_testkit::{Etcd, EtcdConfig};
use prost::Message;

use crate::{
    parity::{Pair, assert_identical},
    support::{TestCluster, leased_put, newest},
};

/// Every round uses this id again.
const LEASE: i64 = i64::MAX - 7;

/// A round's number selects one of five kinds of family and one of four kinds of request.
const ROUNDS: usize = 20;

fn setting(name: &str) -> Option<usize> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

async fn start_with(flags: &[&str]) -> TestCluster {
    let config = flags
        .iter()
        .fold(EtcdConfig::new(newest(), 1), |config, flag| {
            config.flag(flag)
        });
    TestCluster::attach(Etcd::start(&config).await.unwrap()).await
}

async fn start_pair(request_bytes: usize, seed: u64) -> Pair {
    let flags = [&*format!("--max-request-bytes={request_bytes}")];
    let (home, standby) = tokio::join!(start_with(&flags), start_with(&flags));
    Pair::new(home, standby, seed)
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put(key: &[u8], request: PutRequest) -> RequestOp {
    let key = key.to_vec().into();
    op(Request::RequestPut(PutRequest { key, ..request }))
}

fn delete(key: &[u8], end: &[u8]) -> RequestOp {
    let key = key.to_vec().into();
    let range_end = end.to_vec().into();
    op(Request::RequestDeleteRange(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    }))
}

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..Default::default()
    }
}

/// The keys of one round, in groups. A group's keys share a prefix that is as short as possible, so that a client's range bounds
/// are short too.
struct Family {
    prefix: Vec<u8>,
    groups: usize,
    tail_bytes: usize,
    value_bytes: usize,
}

impl Family {
    /// Creates the family of a round. It is several times as large as the request `limit`.
    fn new(round: usize, limit: usize, rng: &mut Rng) -> Self {
        let (prefix_bytes, groups, tail_bytes, value_bytes) = match round % 5 {
            0 => (1, limit / 12, rng.usize(..30), 1),
            1 => (1, 12, limit * rng.usize(20..80) / 100, 0),
            2 => (1, 24, 0, limit * rng.usize(20..80) / 100),
            3 => (rng.usize(60..200), limit / 100, 20, 100),
            _ => (limit / rng.usize(3..20), 12, limit / 4, 0),
        };
        // Families lie on both sides of the mirror's guard key, with no other family between them and that key.
        let first = rng.choice([round as u8, u8::MAX - round as u8]).unwrap();
        Self {
            prefix: vec![first; prefix_bytes],
            groups,
            tail_bytes,
            value_bytes,
        }
    }

    fn group(&self, group: usize) -> Vec<u8> {
        let digits = 1 + self.groups.ilog(256) as usize;
        [&self.prefix, &group.to_be_bytes()[8 - digits..]].concat()
    }

    fn key(&self, group: usize, member: u8) -> Vec<u8> {
        [self.group(group), vec![7; self.tail_bytes], vec![member]].concat()
    }

    /// Puts one or two keys per group. Every other group has the lease.
    async fn fill(&self, home: &TestCluster, limit: usize, rng: &mut Rng) {
        let mut ops = Vec::new();
        let value = vec![b'v'; self.value_bytes];
        for group in 0..self.groups {
            let lease = LEASE * (group % 2) as i64;
            ops.extend((0..rng.u8(1..=2)).map(|n| leased_put(&self.key(group, n), &value, lease)));
        }
        for ops in ops.chunks((limit / 2 / WriteOp::bytes(&ops[0])).max(1)) {
            home.write(ops.to_vec()).await;
        }
    }

    /// Returns operations of up to `bytes` bytes, in runs that etcd accepts as nested transactions.
    fn operations(&self, round: usize, mut bytes: usize, rng: &mut Rng) -> Vec<Vec<RequestOp>> {
        let mut groups: Vec<_> = (0..self.groups).collect();
        match rng.u8(..3) {
            0 => groups.reverse(),
            1 => rng.shuffle(&mut groups),
            _ => {}
        }
        let mut runs = vec![Vec::new()];
        let mut kinds = 0..[3, 9, 9][round % 4];
        if round % 4 == 2 {
            // Only a delete without an upper bound lets the same transaction put keys in its range, whether they are old or new.
            runs[0].push(delete(&self.group(rng.usize(..self.groups / 2)), b"\0"));
            bytes -= runs[0][0].encoded_len();
            kinds = [6..7, 6..9][rng.usize(..2)].clone();
        }
        for group in groups {
            let start = self.group(group);
            let end = self.group(group + 1);
            let key = self.key(group, 0);
            let keep = |ignore_value, ignore_lease| PutRequest {
                ignore_value,
                ignore_lease,
                ..Default::default()
            };
            let (first, second) = match rng.u8(kinds.clone()) {
                0 => continue,
                1 | 2 => (delete(&start, &end), None),
                3 => (delete(&key, b""), None),
                4 | 5 => (put(&key, keep(true, rng.bool())), None),
                6 => (put(&start, keep(false, false)), None),
                7 => (put(&key, keep(false, false)), None),
                _ => (put(&start, keep(false, false)), Some(delete(&start, &end))),
            };
            let needed =
                first.encoded_len() + 4 + second.as_ref().map_or(0, |op| op.encoded_len() + 16);
            let Some(left) = bytes.checked_sub(needed) else {
                continue;
            };
            bytes = left;
            if runs[runs.len() - 1].len() == 90 {
                runs.push(Vec::new());
            }
            runs.last_mut().unwrap().push(first);
            runs.extend(second.map(|op| vec![op]));
        }
        runs
    }
}

/// Nests `runs` so that the widths add up to at most 128: 1 for the padding, 90 in a run, and 36 in between.
fn nest(runs: Vec<Vec<RequestOp>>) -> Vec<RequestOp> {
    let nested = |ops| op(Request::RequestTxn(txn(ops)));
    let levels = (1..)
        .find(|n| (36_usize / n).pow(*n as u32) >= runs.len())
        .unwrap();
    let mut level: Vec<_> = runs.into_iter().map(nested).collect();
    for _ in 1..levels {
        level = level
            .chunks(36 / levels)
            .map(|ops| nested(ops.to_vec()))
            .collect();
    }
    level
}

/// Pads the request to the largest size that a hub admits, or with `is_direct`, that etcd accepts.
async fn send_largest(
    home: &TestCluster,
    ops: Vec<RequestOp>,
    limit: usize,
    is_direct: bool,
    rng: &mut Rng,
) {
    let padded = |bytes| {
        let value = std::iter::repeat_n(rng.clone().u8(..), bytes)
            .collect::<Vec<_>>()
            .into();
        let padding = put(
            b"padding",
            PutRequest {
                value,
                ..Default::default()
            },
        );
        txn([&ops[..], &[padding]].concat())
    };
    let call = Call::encode(Method::KvTxn, &padded(0));
    let margin = if is_direct {
        0
    } else {
        MIRROR_MARGIN_BYTES + 2 * Inspection::of(&call).unwrap().nested_ops
    };
    for bytes in (0..=limit - margin - call.message.len()).rev() {
        match home
            .call::<TxnResponse>(Method::KvTxn, &padded(bytes))
            .await
        {
            Err(error) if error.is(EtcdError::REQUEST_TOO_LARGE) => {}
            result => return drop(result.unwrap()),
        }
    }
    panic!("etcd rejected every size");
}

async fn check_largest_revisions(use_peer_port: bool) {
    let seed = setting("MERIDIAN_SEED").map_or_else(|| fastrand::u64(..), |seed| seed as u64);
    let limit = setting("MERIDIAN_REQUEST_BYTES").unwrap_or(25_000);
    eprintln!("MERIDIAN_SEED={seed} MERIDIAN_REQUEST_BYTES={limit}");
    let mut rng = Rng::with_seed(seed);
    let pair = start_pair(limit, seed).await;
    let pair = Pair {
        use_peer_port,
        ..pair
    };
    let mut record = Topology::first("us", Revision::new(1), 7, BTreeMap::new());
    // The mirror's conditions then cannot contain the whole record.
    record.sites.insert("us".into(), vec!["hub:1".repeat(1000)]);
    let home = &pair.home;
    let mut mirror = pair.mirror("m");
    for round in 0..ROUNDS {
        drop(home.lease_grant(LeaseId::new(LEASE), 3600).await);
        let family = Family::new(round, limit, &mut rng);
        family.fill(home, limit, &mut rng).await;
        if rng.u8(..3) == 0 {
            home.put(KEY, record.to_bytes()).await;
        }
        pair.catch_up(&mirror).await;
        pair.chaos.reliable(false);
        if round % 4 == 3 {
            home.lease_revoke(LeaseId::new(LEASE)).await.unwrap();
        } else {
            let runs = family.operations(
                round,
                (limit - MIRROR_MARGIN_BYTES) / 50 * 49 - 200,
                &mut rng,
            );
            send_largest(home, nest(runs), limit, use_peer_port, &mut rng).await;
        }
        if rng.bool() {
            home.put("after", "v").await;
        }
        let at = pair.catch_up(&mirror).await;
        pair.chaos.reliable(true);
        assert!(
            StandbyState::read(&pair.standby)
                .await
                .unwrap()
                .is_mirrored(),
            "round {round}, revision {at}"
        );
        if rng.bool() {
            mirror.stop().await;
            mirror = pair.mirror("m");
        }
    }
    home.put("last", "v").await;
    let at = pair.catch_up(&mirror).await;
    pair.chaos.wait_for_deliveries().await;
    let mut calls = pair.chaos.recorded();
    rng.shuffle(&mut calls);
    for call in calls {
        drop(pair.standby.home().unary(call).await);
    }
    assert_identical(home, &pair.standby, at).await;
    mirror.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_revisions_that_a_hub_admits_are_mirrored_through_the_client_port() {
    check_largest_revisions(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_revisions_that_etcd_accepts_are_mirrored_with_a_peer_port() {
    check_largest_revisions(true).await;
}

/// Two of these keys exceed even gRPC's limit, so no request may have both as its bounds.
#[tokio::test(flavor = "multi_thread")]
async fn long_keys_stop_neither_a_restart_nor_the_detection_of_foreign_writes() {
    let pair = start_pair(1_577_000, 1).await;
    let key = |n| [vec![b'k'; 1_200_000], vec![n]].concat();
    let mirror = pair.mirror("m");
    pair.home.grant(1, 3600).await;
    pair.home.grant(2, 3600).await;
    for n in 0..9 {
        pair.home.put_leased(key(n), "", i64::from(n % 3)).await;
    }
    pair.home.lease_revoke(LeaseId::new(1)).await.unwrap();
    pair.home.lease_revoke(LeaseId::new(2)).await.unwrap();
    let at = pair.catch_up(&mirror).await;
    mirror.stop().await;
    let restarted = pair.mirror("m");
    restarted.wait_for_state(State::Following).await;
    assert_identical(&pair.home, &pair.standby, at).await;
    pair.standby.put("foreign", "v").await;
    restarted.wait_for_state(State::Diverged).await;
    assert!(
        !StandbyState::read(&pair.standby)
            .await
            .unwrap()
            .is_mirrored()
    );
    restarted.stop().await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_limits_are_those_of_the_strictest_member() {
    let (small, large) = tokio::join!(
        start_with(&["--max-txn-ops=1000"]),
        start_with(&["--max-request-bytes=10485760", "--max-txn-ops=77"])
    );
    large.etcdctl(&["user", "add", "root:secret"]);
    large.etcdctl(&["auth", "enable"]);
    let members = [small.cluster.clone(), large.cluster.clone()];
    for (members, bytes, ops) in [
        (&members[..1], 1_572_864, 1000),
        (&members[1..], 10 << 20, 77),
        (&members, 1_572_864, 77),
    ] {
        assert_eq!(
            RequestLimits::of(members).await,
            Some(RequestLimits { bytes, ops })
        );
    }
    small.stop().await;
    large.stop().await;
}
