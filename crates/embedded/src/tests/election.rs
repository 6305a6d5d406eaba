//! Locks and elections.

use meridian_etcd_api::{v3electionpb as epb, v3lockpb};
use tonic::Code;

use super::*;

fn lock(lease: i64) -> v3lockpb::LockRequest {
    v3lockpb::LockRequest {
        name: bytes("m"),
        lease,
    }
}

fn campaign(lease: i64, value: &str) -> epb::CampaignRequest {
    epb::CampaignRequest {
        name: bytes("e"),
        lease,
        value: bytes(value),
    }
}

#[tokio::test]
async fn lease_expiry_releases_the_lock() {
    let f = Fixture::new();
    f.grant(7, 2).await;
    f.call::<v3lockpb::LockResponse>(Method::LockLock, lock(7))
        .await
        .unwrap();
    let second: v3lockpb::LockResponse = f.call(Method::LockLock, lock(0)).await.unwrap();
    assert!(second.key.starts_with(b"m/"));
}

#[tokio::test]
async fn errors_have_etcds_text_and_code_unknown() {
    let f = Fixture::new();
    let check = |error: CallError, text: &str| {
        assert_eq!((error.code, error.message.as_str()), (Code::Unknown, text));
    };
    let lease_not_found = "etcdserver: requested lease not found";
    let dead = f
        .call::<v3lockpb::LockResponse>(Method::LockLock, lock(99))
        .await;
    check(dead.unwrap_err(), lease_not_found);
    let dead = campaign(99, "v");
    let dead = f
        .call::<epb::CampaignResponse>(Method::ElectionCampaign, dead)
        .await;
    check(dead.unwrap_err(), lease_not_found);
    let unlock = v3lockpb::UnlockRequest::default();
    let unlock = f
        .call::<v3lockpb::UnlockResponse>(Method::LockUnlock, unlock)
        .await;
    check(unlock.unwrap_err(), "etcdserver: key is not provided");
    let request = epb::LeaderRequest { name: bytes("e") };
    let no_leader = f
        .call::<epb::LeaderResponse>(Method::ElectionLeader, request)
        .await;
    check(no_leader.unwrap_err(), "election: no leader");
    let missing = "\"leader\" field must be provided";
    let proclaim = epb::ProclaimRequest::default();
    let proclaim = f
        .call::<epb::ProclaimResponse>(Method::ElectionProclaim, proclaim)
        .await;
    check(proclaim.unwrap_err(), missing);
    let resign = epb::ResignRequest::default();
    let resign = f
        .call::<epb::ResignResponse>(Method::ElectionResign, resign)
        .await;
    check(resign.unwrap_err(), missing);
}
