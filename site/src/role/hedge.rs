//! Sends a request to one member of a cluster, and to the others only if that one is slow.

use std::time::Duration;

use futures_util::future::select_ok;
use tokio::time::sleep;

/// How long one member may take before the others get the same request. It may be frozen.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Calls the member `first`, and all others if it has not succeeded within [`HEDGE_DELAY`]. Without `first`, calls all
/// at once. Returns the first success and its member.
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
