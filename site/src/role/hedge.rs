//! Hedged requests: sends a request to one member of an etcd cluster, and to the other members only if the first is slow.
//!
//! The requests to the arbiter and the probes of the home's etcd use this, so that one frozen member cannot cause a failover.

use std::time::Duration;

use futures_util::future::select_ok;
use tokio::time::sleep;

/// How long the first member may take before the other members get the same request.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Calls the member `first`, and all other members if `first` has not succeeded within [`HEDGE_DELAY`]. If `first` is `None`, calls
/// all members at once. Returns the index of the first member that succeeded, and its result.
pub(crate) async fn first_response<T, E, F: Future<Output = Result<T, E>>>(
    members: usize,
    first: Option<usize>,
    call: impl Fn(usize) -> F,
) -> Result<(usize, T), E> {
    let call = &call;
    let calls = (0..members).map(|index| {
        Box::pin(async move {
            if first.is_some_and(|first| first != index) {
                sleep(HEDGE_DELAY).await;
            }
            Ok::<_, E>((index, call(index).await?))
        })
    });
    Ok(select_ok(calls).await?.0)
}
