//! The links that members of the region have to this node: what they may open, and what they are
//! answered while it is their delegate.
//!
//! Invariant: nodes of another region may measure the way to here and nothing else; the log is served only under a term that is held
//! here, which each subscription checks for itself.

use std::{sync::Arc, time::Duration};

use meridian_home::Home;
use meridian_runtime::TaskGroup;
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval},
};

use super::{driver::Happened, published::Published};
use crate::{
    NodeName,
    calls::{self, ReadIndexBatcher},
    control::Heartbeats,
    ledger::{Distance, LinkTracker},
    link::{
        Endpoint, StreamKind, Link, RecvStream, Room, SendStream, StreamError,
        wire::{Control, PROTOCOL, TopologyUpdate, Welcome, control::Body},
    },
    machine::{Assignment, HEARTBEAT_INTERVAL, Term},
    ranging,
    serve::{self, LogServer},
    status::StatusSource,
    topologies::TopologyStore,
};

/// How long a member may take to say hello once its control stream is open.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);

/// What the links of members share.
pub(super) struct Members {
    pub(super) me: NodeName,
    pub(super) instance: u64,
    pub(super) server: LogServer,
    /// Read indexes that the region shares.
    pub(super) region_index: Arc<ReadIndexBatcher>,
    pub(super) home: Arc<dyn Home>,
    pub(super) published: Arc<Published>,
    pub(super) topologies: Arc<TopologyStore>,
    /// The driver.
    pub(super) tell: mpsc::Sender<Happened>,
    pub(super) tracker: Arc<LinkTracker>,
    pub(super) status: StatusSource,
    pub(super) tasks: TaskGroup,
}

/// Takes links in.
pub(super) async fn accept(members: Arc<Members>, endpoint: Arc<Endpoint>) {
    let room = Room::new();
    let measuring = Arc::new(Room::new());
    while let Some(link) = endpoint.accept().await {
        let tasks = members.tasks.clone();
        if link.peer().region != members.me.region {
            let (room, members) = (Arc::clone(&measuring), Arc::clone(&members));
            let measured =
                async move { ranging::be_measured(link, &room, &members.me.region).await };
            tasks.spawn("measured", crate::until(tasks.token(), measured));
            continue;
        }
        let Some(seat) = room.seat(&link) else {
            continue;
        };
        let members = Arc::clone(&members);
        let serving = async move {
            serve_link(members, link).await;
            drop(seat);
        };
        tasks.spawn("member", crate::until(tasks.token(), serving));
    }
}

/// Serves what the other end of a link opens, until that ends.
pub(super) async fn serve_link(members: Arc<Members>, link: Link) {
    let distance = Distance::between(&members.me, link.peer());
    let _tracked = members.tracker.track(distance, &link);
    let tasks = members.tasks.child(link.peer());
    // Also if this is dropped: streams of a session that is given up keep its link no longer.
    let _ends = tasks.token().drop_guard();
    while let Some((kind, send, recv)) = link.accept().await {
        let serving = serve_stream(Arc::clone(&members), link.clone(), kind, send, recv);
        tasks.spawn("stream", crate::until(tasks.token(), serving));
    }
}

async fn serve_stream(members: Arc<Members>, link: Link, kind: StreamKind, send: SendStream, recv: RecvStream) {
    let peer = link.peer();
    let scope = &link.peer_identity().scope;
    let distance = Distance::between(&members.me, peer).label();
    match kind {
        StreamKind::Control => {
            if let Err(error) = control(&members, &link, send, recv).await {
                tracing::debug!(member = %peer, %error, "a member's control stream ended");
            }
        }
        StreamKind::Log => {
            if let Err(error) = serve::log(&members.server, send, recv, distance, scope).await {
                tracing::debug!(member = %peer, %error, "a member's subscription ended");
            }
        }
        StreamKind::Snapshot => {
            tracing::info!(member = %peer, "serving a snapshot");
            if let Err(error) = serve::snapshot(&members.server, send, recv, scope).await {
                tracing::info!(member = %peer, %error, "a snapshot was cut off");
            }
        }
        StreamKind::RegionReadIndex => {
            calls::serve(
                kind,
                send,
                recv,
                Arc::clone(&members.home),
                &members.region_index,
            )
            .await;
        }
        StreamKind::Status if !scope.is_restricted() => members.status.answer(send).await,
        // The home is reached through hubs alone. Dropping both halves refuses the stream.
        StreamKind::UnaryCall
        | StreamKind::StreamingCall
        | StreamKind::ReadIndex
        | StreamKind::FollowRange
        | StreamKind::Describe
        | StreamKind::AuthEnabled
        | StreamKind::Status
        | StreamKind::AuthPolicy
        | StreamKind::OwnReadIndex
        | StreamKind::StatusAll
        | StreamKind::Instance
        | StreamKind::Spool => {
            tracing::debug!(member = %peer, ?kind, "a member asks for what only a hub serves");
        }
    }
}

/// Speaks with one member on its control stream.
async fn control(
    members: &Members,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
) -> Result<(), StreamError> {
    let first: Control = recv.message_within(HELLO_DEADLINE).await?;
    let Some(Body::Hello(hello)) = first.body else {
        return Ok(());
    };
    members.topologies.receive(&hello.topology, link.peer());
    send.message(&welcome(members)).await?;
    let relay = Arc::clone(&members.server.relay);
    let received = Arc::clone(&members.published.received);
    let topologies = Arc::clone(&members.topologies);
    let mut beats = Heartbeats::new(link.clone(), relay, topologies, received);
    let mut newest = members.topologies.subscribe();
    newest.mark_unchanged();
    let mut seen = members.published.seen.subscribe();
    let mut told: Option<Assignment> = None;
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let assignment = seen.borrow_and_update().assignment.clone();
        if assignment != told
            && let Some(assignment) = &assignment
        {
            send.message(&Control::from(Body::Assigned(assignment.into())))
                .await?;
        }
        told = assignment;
        tokio::select! {
            message = recv.message::<Control>() => match message?.body {
                Some(Body::Assigned(assigned)) => {
                    // The driver is gone only when everything stops.
                    let _ = members.tell.send(Happened::Told(assigned.into())).await;
                }
                Some(Body::TopologyUpdate(told)) => {
                    members.topologies.receive(&told.topology, link.peer());
                }
                _ => {}
            },
            changed = newest.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                let topology = members.topologies.bytes();
                newest.mark_unchanged();
                send.message(&Control::from(Body::TopologyUpdate(TopologyUpdate { topology }))).await?;
            }
            beat = beats.recv() => {
                beat?;
            }
            _ = ticks.tick() => {
                beats.send(told.as_ref().map_or(Term::default(), |told| told.term));
            }
            changed = seen.changed() => if changed.is_err() {
                return Ok(());
            },
        }
    }
}

fn welcome(members: &Members) -> Control {
    let relay = &members.server.relay;
    Body::Welcome(Welcome {
        protocol: PROTOCOL,
        name: Some((&members.me).into()),
        cluster_id: relay.cluster_id().0,
        head: None,
        instance: members.instance,
        term: 0,
        topology: members.topologies.bytes(),
        epoch: relay.epoch().get(),
    })
    .into()
}
