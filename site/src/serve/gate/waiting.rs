//! Limits the number and the size of the calls that wait at the hub's gate, for example while the home moves.
//!
//! All clients share a soft limit. A client with only a few waiting calls may exceed it, up to a hard limit. So one busy client can
//! neither exhaust the hub's memory nor make the calls of other clients fail.

use std::collections::HashMap;

use meridian_home::{Call, CallError, EtcdError, Outcome};
use meridian_runtime::limits::Origin;
use metrics::gauge;
use parking_lot::Mutex;

use crate::metrics::CALLS_WAITING;

/// The limit for all clients together: ten seconds at 1,000 writes per second, or about forty requests of etcd's maximum size.
const SOFT_LIMIT: Usage = Usage {
    calls: 10_000,
    bytes: 64 << 20,
};

/// A client within this share may exceed [`SOFT_LIMIT`], up to [`HARD_LIMIT`].
const CLIENT_SHARE: Usage = Usage {
    calls: 256,
    bytes: 2 << 20,
};

const HARD_LIMIT: Usage = Usage {
    calls: 2 * SOFT_LIMIT.calls,
    bytes: 2 * SOFT_LIMIT.bytes,
};

#[derive(Clone, Copy, Default)]
struct Usage {
    calls: usize,
    bytes: usize,
}

impl Usage {
    fn plus_call(self, bytes: usize) -> Self {
        Self {
            calls: self.calls + 1,
            bytes: self.bytes + bytes,
        }
    }

    fn minus_call(self, bytes: usize) -> Self {
        Self {
            calls: self.calls - 1,
            bytes: self.bytes - bytes,
        }
    }

    fn fits(self, limit: Self) -> bool {
        self.calls <= limit.calls && self.bytes <= limit.bytes
    }
}

/// The calls that wait. A client is one address at one node.
#[derive(Default)]
pub(super) struct WaitingCalls(Mutex<State>);

#[derive(Default)]
struct State {
    total: Usage,
    clients: HashMap<Origin, Usage>,
}

/// Counts a waiting call until it is dropped.
pub(super) struct Waiting<'a> {
    calls: &'a WaitingCalls,
    client: Origin,
    bytes: usize,
}

impl WaitingCalls {
    /// Counts a waiting call. `call` is `None` for a stream or a read index. Fails with "too many requests" if a limit is reached.
    pub(super) fn add(&self, call: Option<&Call>) -> Result<Waiting<'_>, CallError> {
        let bytes = call.map_or(0, |call| call.message.len());
        let client = Origin {
            user: 0,
            connection: 0,
            ..call.map(|call| call.origin).unwrap_or_default()
        };
        let state = &mut *self.0.lock();
        let own = state.clients.get(&client).copied().unwrap_or_default();
        let own = own.plus_call(bytes);
        let total = state.total.plus_call(bytes);
        let limit = if own.fits(CLIENT_SHARE) {
            HARD_LIMIT
        } else {
            SOFT_LIMIT
        };
        if !total.fits(limit) {
            return Err(CallError::etcd(
                EtcdError::TOO_MANY_REQUESTS,
                Outcome::NotSent,
            ));
        }
        state.total = total;
        state.clients.insert(client, own);
        gauge!(CALLS_WAITING).set(total.calls as f64);
        Ok(Waiting {
            calls: self,
            client,
            bytes,
        })
    }

    pub(super) fn count(&self) -> usize {
        self.0.lock().total.calls
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let state = &mut *self.calls.0.lock();
        state.total = state.total.minus_call(self.bytes);
        if let Some(own) = state.clients.remove(&self.client)
            && own.calls > 1
        {
            state
                .clients
                .insert(self.client, own.minus_call(self.bytes));
        }
        gauge!(CALLS_WAITING).set(state.total.calls as f64);
    }
}

#[cfg(test)]
mod tests {
    use meridian_home::Method;

    use super::*;

    #[test]
    fn a_client_that_fills_the_gate_leaves_bounded_room_for_others() {
        for (bytes, room) in [(0, SOFT_LIMIT.calls), (1 << 20, SOFT_LIMIT.bytes >> 20)] {
            let waiting = WaitingCalls::default();
            let put = Call::new(Method::KvPut, vec![0; bytes].into());
            let add = |address, connection| {
                let mut call = put.clone();
                call.origin.address = address;
                call.origin.connection = connection;
                waiting.add(Some(&call)).ok()
            };
            let hostile: Vec<_> = (1..50_000)
                .map_while(|connection| add(1, connection))
                .collect();
            assert_eq!(hostile.len(), room);
            let others: Vec<_> = (2..50_000).map_while(|address| add(address, 1)).collect();
            assert_eq!(others.len(), room);
            drop((hostile, others));
            assert_eq!(waiting.count(), 0);
            assert!(waiting.0.lock().clients.is_empty());
        }
    }
}
