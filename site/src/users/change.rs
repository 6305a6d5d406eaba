//! Finishes a change of users whose client has given up.
//!
//! Without etcd's response, the hub's copy of the users would be wrong. No standby would then be in sync until the hub
//! has read a snapshot, which can take minutes.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use meridian_home::{
    Call, CallError, Home, Outcome, ReadIndex, Replies, Reply, ResponseHeader, StreamCall,
    cluster::UserCache,
};
use meridian_runtime::TaskGroup;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// Longer than etcd's own limit for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Like [`UserCache::forward`], but neither the call's deadline nor its cancellation interrupts a change that has begun.
/// [`Call::send_by`] still applies.
pub(crate) async fn forward(
    cache: Arc<UserCache>,
    etcd: Arc<dyn Home>,
    call: Call,
    tasks: &TaskGroup,
) -> Result<Reply, CallError> {
    let deadline = call.deadline;
    let (mut sender, response) = oneshot::channel();
    let change = async move {
        let etcd = UninterruptedWrites {
            etcd,
            has_begun: AtomicBool::new(false),
        };
        let mut change = pin!(cache.forward(&etcd, call));
        tokio::select! {
            biased;
            () = sender.closed() => if etcd.has_begun.load(Relaxed) {
                let _ = change.await;
            },
            result = &mut change => drop(sender.send(result)),
        }
    };
    let stop = tasks.token();
    tasks.spawn("user-change", async move {
        stop.run_until_cancelled(change).await;
    });
    let result = match deadline {
        Some(deadline) => timeout_at(deadline, response)
            .await
            .map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?,
        None => response.await,
    };
    result.map_err(|_| CallError::connection_lost())?
}

/// Gives each write its own deadline, and notes the first.
struct UninterruptedWrites {
    etcd: Arc<dyn Home>,
    has_begun: AtomicBool,
}

#[async_trait]
impl Home for UninterruptedWrites {
    async fn unary(&self, mut call: Call) -> Result<Reply, CallError> {
        if call.method.is_write() {
            self.has_begun.store(true, Relaxed);
            call.deadline = Some(Instant::now() + WRITE_TIMEOUT);
        }
        self.etcd.unary(call).await
    }

    async fn stream(&self, call: StreamCall) -> Result<Replies, CallError> {
        self.etcd.stream(call).await
    }

    async fn read_index(&self, kind: ReadIndex) -> Result<ResponseHeader, CallError> {
        self.etcd.read_index(kind).await
    }
}

#[cfg(test)]
mod tests {
    use meridian_etcd_api::etcdserverpb::AuthRoleAddRequest;
    use meridian_home::{Method, cluster::Users};
    use tokio::time::{sleep, timeout};

    use super::*;

    const LATENCY: Duration = Duration::from_secs(1);

    /// Applies a write at once, and responds later.
    #[derive(Default)]
    struct SlowEtcd {
        has_changed: AtomicBool,
    }

    #[async_trait]
    impl Home for SlowEtcd {
        async fn unary(&self, call: Call) -> Result<Reply, CallError> {
            self.has_changed.fetch_or(call.method.is_write(), Relaxed);
            sleep(LATENCY).await;
            if call.deadline.is_some_and(|end| end < Instant::now()) {
                return Err(CallError::deadline_exceeded(Outcome::Unknown));
            }
            Ok(Reply {
                metadata: Default::default(),
                message: Default::default(),
            })
        }

        async fn stream(&self, _: StreamCall) -> Result<Replies, CallError> {
            unreachable!()
        }

        async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
            unreachable!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_copy_follows_etcd_whenever_the_client_gives_up() {
        // The first call only checks the client's rights.
        for (client_timeout, is_applied) in [(LATENCY / 2, false), (LATENCY * 3 / 2, true)] {
            for has_deadline in [false, true] {
                let cache = Arc::<UserCache>::default();
                cache.insert(1, Users::default()).await;
                let etcd = Arc::<SlowEtcd>::default();
                let role = AuthRoleAddRequest { name: "new".into() };
                let call = Call {
                    deadline: has_deadline.then(|| Instant::now() + client_timeout),
                    ..Call::encode(Method::AuthRoleAdd, &role)
                };
                let tasks = TaskGroup::root("test");
                let change = forward(cache.clone(), etcd.clone(), call, &tasks);
                if has_deadline {
                    assert!(change.await.is_err());
                } else {
                    assert!(timeout(client_timeout, change).await.is_err());
                }
                sleep(WRITE_TIMEOUT).await;
                assert_eq!(etcd.has_changed.load(Relaxed), is_applied);
                let roles = &cache.known().users.unwrap().inventory.roles;
                assert_eq!(roles.contains_key("new"), is_applied);
            }
        }
    }
}
