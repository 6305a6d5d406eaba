//! Limits the requests for keys that run at the same time.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::access::Requester;

/// Each request for keys can hold a large prefix in memory.
const OPERATOR_REQUESTS_MAX: usize = 4;

/// Developers have their own turns, so that a stranger delays no operator. Their requests have fewer rows.
const DEVELOPER_REQUESTS_MAX: usize = 8;

/// A developer's login is checked only during the turn, so one stranger must not be able to take all turns.
const DEVELOPER_REQUESTS_PER_ADDRESS_MAX: usize = 3;

/// The permits of one request.
pub(super) struct Turn {
    _of_all: OwnedSemaphorePermit,
    _of_address: Option<OwnedSemaphorePermit>,
}

pub(super) struct Turns {
    operators: Arc<Semaphore>,
    developers: Arc<Semaphore>,
    /// The addresses that have a request. The limit on connections bounds their number.
    by_address: Mutex<HashMap<Option<IpAddr>, Weak<Semaphore>>>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            operators: Arc::new(Semaphore::new(OPERATOR_REQUESTS_MAX)),
            developers: Arc::new(Semaphore::new(DEVELOPER_REQUESTS_MAX)),
            by_address: Mutex::default(),
        }
    }

    /// Returns `None` for an operator while all turns are taken, because an operator's request can run for hours.
    /// A developer waits instead, until the connection times out.
    pub(super) async fn take(&self, requester: &Requester) -> Option<Turn> {
        match requester {
            Requester::Operator(_) => Some(Turn {
                _of_all: self.operators.clone().try_acquire_owned().ok()?,
                _of_address: None,
            }),
            Requester::Developer { address } => {
                let of_address = self.semaphore_of(*address).acquire_owned().await.ok()?;
                Some(Turn {
                    _of_all: self.developers.clone().acquire_owned().await.ok()?,
                    _of_address: Some(of_address),
                })
            }
        }
    }

    fn semaphore_of(&self, address: Option<IpAddr>) -> Arc<Semaphore> {
        let mut by_address = self.by_address.lock();
        by_address.retain(|_, semaphore| semaphore.strong_count() > 0);
        if let Some(semaphore) = by_address.get(&address).and_then(Weak::upgrade) {
            return semaphore;
        }
        let semaphore = Arc::new(Semaphore::new(DEVELOPER_REQUESTS_PER_ADDRESS_MAX));
        by_address.insert(address, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn stranger_with_many_requests_leaves_turns_for_other_developers() {
        let turns = Turns::new();
        let take_now = |last_byte: u8| {
            let address = Some(IpAddr::from([10, 0, 0, last_byte]));
            let requester = Requester::Developer { address };
            turns.take(&requester).now_or_never().flatten()
        };
        let of_stranger: Vec<_> = (0..100).filter_map(|_| take_now(1)).collect();
        assert_eq!(of_stranger.len(), DEVELOPER_REQUESTS_PER_ADDRESS_MAX);
        assert!(take_now(2).is_some());
        drop(of_stranger);
        assert!(take_now(1).is_some());
    }
}
