//! Goal: what a node begins with is of the newest log it knows of. Method: a relay played by hand on the
//! other end of a real link.

use super::*;
use crate::testing::{
    LinkPair,
    log::{at, rev},
};

/// Serves empty snapshots of this epoch, at revision 20.
fn serve(pair: &LinkPair, epoch: u64) {
    let link = pair.accepted.clone();
    pair.hub.tasks.spawn("serve", async move {
        while let Some((_, mut send, mut recv)) = link.accept().await {
            let _request: SnapshotRequest = recv.message_within(CHUNK_TIMEOUT).await.unwrap();
            let head = SnapshotHead {
                cluster_id: 1,
                epoch,
                revision: 20,
                keys_total: 0,
            };
            send.message(&SnapshotReply::head(head)).await.unwrap();
            send.finish();
        }
    });
}

async fn fetch_snapshot(epoch: u64, stands_at: Option<Position>) -> (Result<Revision, String>, Arc<Relay>) {
    let pair = LinkPair::new().await;
    serve(&pair, epoch);
    let relay = Relay::new(64 << 20);
    if let Some(position) = stands_at {
        relay.position(ClusterId(1), position);
    }
    let link = watch::Sender::new(Some(pair.link.clone()));
    let origin = Arc::new(NodeOrigin::new(
        Arc::clone(&relay),
        Arc::default(),
        link.subscribe(),
        link.subscribe(),
        Arc::default(),
    ));
    let snapshot = origin.snapshot().await;
    let revision = snapshot.map(|snapshot| snapshot.revision);
    (revision.map_err(|error| error.to_string()), relay)
}

fn of_epoch(epoch: u64, revision: i64) -> Position {
    Position {
        epoch: Epoch::new(epoch),
        ..at(revision)
    }
}

#[tokio::test]
async fn snapshot_from_an_older_epoch_is_rejected() {
    let now = of_epoch(2, 15);
    let (refused, relay) = fetch_snapshot(1, Some(now)).await;
    let reason = refused.unwrap_err();
    assert!(reason.contains("epoch 1, which is over: it is 2"), "{reason}");
    assert_eq!(relay.at(), Some(now));
}

#[tokio::test]
async fn snapshot_from_the_current_epoch_is_accepted() {
    for position in [None, Some(of_epoch(2, 15))] {
        let (taken, relay) = fetch_snapshot(2, position).await;
        assert_eq!(taken, Ok(rev(20)));
        assert_eq!(relay.at(), position.or(Some(of_epoch(2, 20))));
    }
}
