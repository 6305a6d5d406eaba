//! A node's home, at the other end of its link.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use meridian_home::{Call, CallError, Home, HomeStatus, RangeChanges, ReadIndex, Replies, Reply, ResponseHeader, StreamCall, WatchError, cluster::{AuthPolicy, PolicyRequest}};
use meridian_keyspace::{KeyRange, Revision};
use meridian_runtime::TaskGroup;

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
    region: Arc<ReadIndexBatcher>,
    described: Arc<Described>,
    tasks: TaskGroup,
}

impl LinkHome {
    /// Sends calls over `links`. Background work runs in `tasks`.
    pub fn new(links: Arc<dyn LinkProvider>, tasks: &TaskGroup) -> Arc<Self> {
        let tasks = tasks.child("calls");
        let caller = Arc::new(Caller {
            links,
        });
        let region = ReadIndexBatcher::paced(caller.clone(), REGION_PROBE_INTERVAL, &tasks);
        let described = Arc::new(Described::new());
        let keep = described.clone().keep(caller.clone(), tasks.token());
        tasks.spawn_permanent("description", keep);
        Arc::new(Self {
            caller,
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

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        match kind {
            ReadIndex::Anonymous => return self.caller.read_index().await,
            ReadIndex::Node => return self.caller.own_read_index().await,
            ReadIndex::Shared => {}
        }
        if let Some(delegate) = self.caller.links.delegate()
            && let Some(answer) = self.caller.ask_delegate(&delegate).await
        {
            return answer;
        }
        // This node is the delegate, or its delegate does not answer.
        self.region.read_index().await
    }

    async fn watch_range(
        &self,
        range: KeyRange,
        from: Revision,
    ) -> Result<RangeChanges, WatchError> {
        range::open(&self.caller, &range, from, &self.tasks).await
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
