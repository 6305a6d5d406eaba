//! Paces the logins of developers, and limits the requests of each login.
//!
//! The admin port limits the requests of each address, but cannot tell logins apart.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use meridian_history::Error;
use meridian_runtime::limits::client_network;
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep_until},
};

/// After a wrong secret, the next login from that address waits this long.
const GUESS_DELAY: Duration = Duration::from_secs(1);

/// Half of the turns that the admin port has for developers.
const REQUESTS_PER_LOGIN_MAX: usize = 4;

/// The limit on the admin port's requests bounds the size of both maps.
#[derive(Default)]
pub(crate) struct DeveloperTurns {
    /// When each address may try its next login.
    by_address: parking_lot::Mutex<HashMap<IpAddr, Arc<Mutex<Instant>>>>,
    by_login: parking_lot::Mutex<HashMap<String, Weak<LoginState>>>,
}

struct LoginState {
    requests: Arc<Semaphore>,
    undoing: Mutex<()>,
}

/// One request of a login.
pub(crate) struct Turn {
    login: Arc<LoginState>,
    _permit: OwnedSemaphorePermit,
}

impl Turn {
    /// The lock to hold during an undo. Each login has its own, so that it delays no operator and no other login.
    pub(crate) fn undoing(&self) -> &Mutex<()> {
        &self.login.undoing
    }
}

impl DeveloperTurns {
    /// Runs the logins of one address one at a time.
    ///
    /// The delay comes before the next login, and also follows a cancelled one. A guesser would not wait for a late refusal.
    pub(crate) async fn log_in<T>(
        &self,
        peer: IpAddr,
        login: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let state = {
            let mut all = self.by_address.lock();
            let now = Instant::now();
            all.retain(|_, state| {
                Arc::strong_count(state) > 1 || state.try_lock().is_ok_and(|next| *next > now)
            });
            let entry = all.entry(client_network(peer));
            entry.or_insert_with(|| Arc::new(Mutex::new(now))).clone()
        };
        let mut next = state.lock().await;
        sleep_until(*next).await;
        *next = Instant::now() + GUESS_DELAY;
        let result = login.await;
        if result.is_ok() {
            *next = Instant::now();
        }
        result
    }

    /// Fails if the login has too many requests. Waiting would keep the admin port's turn from other logins.
    pub(crate) fn take(&self, name: String) -> Result<Turn, Error> {
        let mut all = self.by_login.lock();
        all.retain(|_, login| login.strong_count() > 0);
        let entry = all.entry(name).or_default();
        let login = entry.upgrade().unwrap_or_else(|| {
            Arc::new(LoginState {
                requests: Arc::new(Semaphore::new(REQUESTS_PER_LOGIN_MAX)),
                undoing: Mutex::new(()),
            })
        });
        *entry = Arc::downgrade(&login);
        let permit = login.requests.clone().try_acquire_owned().map_err(|_full| {
            Error::Other(format!(
                "this login has {REQUESTS_PER_LOGIN_MAX} requests in progress; retry when one has finished"
            ))
        })?;
        Ok(Turn {
            login,
            _permit: permit,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wrong_or_cancelled_login_delays_only_the_next_of_its_address() {
        let turns = DeveloperTurns::default();
        let delay_of = async |address: &str, is_correct: bool| {
            let started = Instant::now();
            let result = is_correct.then_some(()).ok_or(Error::Denied(String::new()));
            let _ = turns.log_in(address.parse().unwrap(), ready(result)).await;
            started.elapsed()
        };
        assert_eq!(delay_of("2001:db8::1", true).await, Duration::ZERO);
        assert_eq!(delay_of("2001:db8::1", false).await, Duration::ZERO);
        assert_eq!(delay_of("10.0.0.1", true).await, Duration::ZERO);
        assert_eq!(delay_of("2001:db8::2", true).await, GUESS_DELAY);
        assert_eq!(delay_of("2001:db8::1", true).await, Duration::ZERO);

        let cancelled = turns.log_in::<()>("10.0.0.1".parse().unwrap(), pending());
        assert!(
            tokio::time::timeout(GUESS_DELAY / 2, cancelled)
                .await
                .is_err()
        );
        assert_eq!(delay_of("10.0.0.1", true).await, GUESS_DELAY / 2);
        assert_eq!(turns.by_address.lock().len(), 1);
    }

    #[test]
    fn one_login_leaves_turns_and_undos_to_the_others() {
        let turns = DeveloperTurns::default();
        let take = |name: &str| turns.take(name.to_owned()).ok();
        let of_ann: Vec<_> = (0..100).filter_map(|_attempt| take("ann")).collect();
        assert_eq!(of_ann.len(), REQUESTS_PER_LOGIN_MAX);
        let running = of_ann[0].undoing().lock().now_or_never().unwrap();
        assert!(of_ann[1].undoing().try_lock().is_err());
        assert!(take("bob").unwrap().undoing().try_lock().is_ok());
        drop(running);
        drop(of_ann);
        assert!(take("ann").is_some());
        assert_eq!(turns.by_login.lock().len(), 1);
    }
}
