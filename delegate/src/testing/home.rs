//! A home whose log does as a test tells it.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
};

use meridian_revlog::{Commits, Epoch, Log, LogError, LogSnapshot};
use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use meridian_home::{Call, CallError, Home, Outcome, ReadIndex, Replies, Reply, ResponseHeader, StreamCall};
use meridian_keyspace::{Commit, Revision};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Code;

use super::log::{commit, rev};

/// What is wrong with one opening of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// This revision is left out.
    Gap(i64),
    /// Each delivery begins with what came last.
    Duplicates,
    /// It breaks off behind this revision.
    FailsAfter(i64),
    /// It ends, without an error, behind this revision.
    EndsAfter(i64),
    /// It brings nothing.
    Silent,
    /// It never opens.
    Hangs,
}

/// A home of which only the log is there.
pub(crate) struct LogHome {
    me: Weak<Self>,
    /// By revision, from [`LogHome::first`] on.
    commits: Mutex<Vec<Commit>>,
    first: AtomicI64,
    head: watch::Sender<i64>,
    pub(crate) cluster: AtomicU64,
    compacted: AtomicI64,
    faults: Mutex<VecDeque<Fault>>,
    /// How often the log was opened.
    pub(crate) opened: AtomicUsize,
}

impl LogHome {
    /// One that stands at `head`, its history compacted up to there.
    pub(crate) fn new(head: i64) -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            commits: Mutex::default(),
            first: AtomicI64::new(head + 1),
            head: watch::Sender::new(head),
            cluster: AtomicU64::new(7),
            compacted: AtomicI64::new(head),
            faults: Mutex::default(),
            opened: AtomicUsize::new(0),
        })
    }

    /// The next openings of the log have these faults.
    pub(crate) fn faults(&self, faults: impl IntoIterator<Item = Fault>) {
        self.faults.lock().extend(faults);
    }

    /// Commits so many revisions.
    pub(crate) fn write(&self, count: i64) {
        for _ in 0..count {
            let next = *self.head.borrow() + 1;
            self.commit(commit(next));
        }
    }

    pub(crate) fn commit(&self, commit: Commit) {
        let revision = commit.revision.get();
        let head = *self.head.borrow();
        assert_eq!(revision, head + 1);
        self.commits.lock().push(commit);
        self.head.send_replace(revision);
    }

    /// History up to `revision` is gone.
    pub(crate) fn compact(&self, revision: i64) {
        self.compacted.store(revision, Ordering::SeqCst);
    }

    /// Becomes another cluster, which stands at `head`.
    pub(crate) fn replace(&self, head: i64) {
        self.commits.lock().clear();
        self.first.store(head + 1, Ordering::SeqCst);
        self.compacted.store(head, Ordering::SeqCst);
        self.cluster.fetch_add(1, Ordering::SeqCst);
        self.head.send_replace(head);
    }

    fn from(&self, from: i64) -> Vec<Commit> {
        let skip = from - self.first.load(Ordering::SeqCst);
        let commits = self.commits.lock();
        commits.iter().skip(skip.max(0) as usize).cloned().collect()
    }

    /// What the log delivers next, and where it goes on.
    async fn deliver(
        self: &Arc<Self>,
        from: i64,
        fault: Option<Fault>,
    ) -> Option<(Result<Vec<Commit>, LogError>, i64)> {
        let mut head = self.head.subscribe();
        if let Some(Fault::FailsAfter(after)) = fault
            && from > after
        {
            return Some((Err(broken().into()), from));
        }
        if let Some(Fault::EndsAfter(after)) = fault
            && from > after
        {
            return None;
        }
        if fault == Some(Fault::Silent) {
            return std::future::pending().await;
        }
        head.wait_for(|head| *head >= from).await.unwrap();
        let mut commits = self.from(from);
        match fault {
            Some(Fault::Gap(missing)) => commits.retain(|c| c.revision.get() != missing),
            Some(Fault::FailsAfter(after) | Fault::EndsAfter(after)) => {
                commits.retain(|commit| commit.revision.get() <= after);
            }
            Some(Fault::Duplicates) => commits.splice(0..0, self.from(from - 1)).for_each(drop),
            Some(Fault::Silent | Fault::Hangs) | None => {}
        }
        let next = commits.last().map_or(from, |last| last.revision.get() + 1);
        Some((Ok(commits), next))
    }
}

fn broken() -> CallError {
    CallError::new(Code::Unavailable, "the connection broke", Outcome::Unknown)
}

fn unimplemented() -> CallError {
    CallError::new(Code::Unimplemented, "only the log is here", Outcome::Rejected)
}

#[async_trait]
impl Home for LogHome {
    async fn unary(&self, _call: Call) -> Result<Reply, CallError> {
        Err(unimplemented())
    }

    async fn stream(&self, _call: StreamCall) -> Result<Replies, CallError> {
        Err(unimplemented())
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        Ok(ResponseHeader {
            cluster_id: self.cluster.load(Ordering::SeqCst),
            member_id: 1,
            raft_term: 1,
            revision: rev(*self.head.borrow()),
        })
    }

}

#[async_trait]
impl Log for LogHome {
    async fn snapshot(&self) -> Result<LogSnapshot, LogError> {
        Err(unimplemented().into())
    }

    async fn follow(&self, from: Revision, _: Option<Epoch>) -> Result<Commits, LogError> {
        self.opened.fetch_add(1, Ordering::SeqCst);
        let fault = self.faults.lock().pop_front();
        if fault == Some(Fault::Hangs) {
            return std::future::pending().await;
        }
        let compacted = rev(self.compacted.load(Ordering::SeqCst));
        if from <= compacted {
            return Err(LogError::Compacted { compacted });
        }
        let home = self.me.upgrade().expect("whoever calls has a reference");
        Ok(
            stream::unfold((home, from.get()), move |(home, due)| async move {
                let (delivered, next) = home.deliver(due, fault).await?;
                Some((delivered, (home, next)))
            })
            .boxed(),
        )
    }
}
