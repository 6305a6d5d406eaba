//! A node's home, at the other end of its link.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::StreamExt;
use meridian_home::{
    Call, CallError, Commits, HomeStatus, EtcdError, ResponseHeader, Outcome, WatchError, Home, RangeChanges,
    Replies, Reply, Snapshot, StreamCall,
    cluster::{AuthPolicy, PolicyRequest},
};
use meridian_keyspace::{KeyRange, Revision};
use meridian_revlog::{Log, LogError};
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tonic::Code;

use super::{
    LinkProvider, REGION_PROBE_INTERVAL, ReadIndexBatcher, caller::Caller, describe::Described, policy, range, streaming,
    unary,
};
use crate::link::{StreamKind, wire::answer};

/// How long an ordinary question about the home may take: its own bound at the hub is 10 s.
const QUESTION_DEADLINE: Duration = Duration::from_secs(12);

/// A home that is reached over the link to a hub.
pub struct LinkHome {
    caller: Arc<Caller>,
    log: Arc<dyn Log>,
    region: Arc<ReadIndexBatcher>,
    described: Arc<Described>,
    tasks: TaskGroup,
}

impl LinkHome {
    /// Calls go over `links`; the log and snapshots come from `feed`. Streaming calls, shared
    /// questions and the keeping of the home's description run under `tasks`.
    pub fn new(links: Arc<dyn LinkProvider>, log: Arc<dyn Log>, tasks: &TaskGroup) -> Arc<Self> {
        let tasks = tasks.child("calls");
        let caller = Arc::new(Caller {
            links,
            header: Mutex::new(None),
        });
        let region = ReadIndexBatcher::paced(caller.clone(), REGION_PROBE_INTERVAL, &tasks);
        let described = Arc::new(Described::new());
        let keep = described.clone().keep(caller.clone(), tasks.token());
        tasks.spawn_permanent("description", keep);
        Arc::new(Self {
            caller,
            log,
            region,
            described,
            tasks,
        })
    }

    /// What this node, as its region's delegate, answers the region's members' read indexes from:
    /// give it to [`serve`](super::serve()) for [`StreamKind::RegionReadIndex`].
    pub fn region_index(&self) -> Arc<ReadIndexBatcher> {
        self.region.clone()
    }
}

#[async_trait]
impl Home for LinkHome {
    fn describe(&self) -> HomeStatus {
        self.described.now()
    }

    async fn unary(&self, call: Call) -> Result<Reply, CallError> {
        unary::carry(&self.caller, call).await
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        streaming::open(&self.caller, call, &self.tasks).await
    }

    async fn read_index(&self) -> Result<ResponseHeader, CallError> {
        self.caller.read_index().await
    }

    async fn shared_read_index(&self) -> Result<ResponseHeader, CallError> {
        if let Some(delegate) = self.caller.links.delegate()
            && let Some(answer) = self.caller.ask_delegate(&delegate).await
        {
            return answer;
        }
        // This node is the delegate, or its delegate does not answer.
        self.region.read_index().await
    }

    async fn snapshot(&self) -> Result<Snapshot, CallError> {
        let snapshot = self.log.snapshot().await.map_err(feed_error)?;
        let known = *self.caller.header.lock();
        let header = match known {
            Some(header) => header,
            None => self.caller.read_index().await?,
        };
        Ok(Snapshot {
            header: ResponseHeader {
                revision: snapshot.revision,
                ..header
            },
            keys_total: snapshot.keys_total,
            pages: snapshot.pages.map(|page| page.map_err(feed_error)).boxed(),
        })
    }

    async fn follow(&self, from: Revision) -> Result<Commits, WatchError> {
        let commits = self.log.follow(from).await.map_err(follow_error)?;
        Ok(commits.map(|batch| batch.map_err(follow_error)).boxed())
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        range::open(&self.caller, &range, from, &self.tasks).await
    }

    async fn own_read_index(&self) -> Result<ResponseHeader, CallError> {
        self.caller.own_read_index().await
    }

    async fn auth_policy(&self, request: PolicyRequest) -> Result<AuthPolicy, CallError> {
        policy::fetch(&self.caller, request).await
    }

    async fn auth_enabled(&self) -> Result<bool, CallError> {
        let deadline = Instant::now() + QUESTION_DEADLINE;
        match self.caller.ask(StreamKind::AuthEnabled, deadline).await? {
            answer::Body::AuthStatus(answer) => Ok(answer.enabled),
            answer::Body::Failure(_)
            | answer::Body::Success(_)
            | answer::Body::ReadIndex(_)
            | answer::Body::Description(_) => Err(CallError::connection_lost()),
        }
    }
}

fn feed_error(error: LogError) -> CallError {
    match error {
        LogError::Denied(text) => CallError::new(Code::Unauthenticated, text, Outcome::Rejected),
        LogError::Compacted { .. } | LogError::Diverged { .. } => {
            let told = EtcdError::COMPACTED;
            CallError::new(told.code(), told.message(), Outcome::Rejected)
        }
        LogError::Unavailable(text) => CallError::new(Code::Unavailable, text, Outcome::NotSent),
    }
}

fn follow_error(error: LogError) -> WatchError {
    match error {
        LogError::Compacted { compacted } => WatchError::Compacted { compacted },
        // To who follows a home it is another one.
        LogError::Diverged { .. } => WatchError::Compacted {
            compacted: Revision::ZERO,
        },
        LogError::Denied(_) | LogError::Unavailable(_) => feed_error(error).into(),
    }
}
