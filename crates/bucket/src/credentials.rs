//! Keeps using a valid token while the service that renews it hangs or fails.
//!
//! The library renews a token inside a request, several minutes before the token expires, and fails that request if the renewal fails.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use object_store::{CredentialProvider, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// The library begins to renew at most this long before a token expires. The bucket itself refuses a token that has expired earlier.
const VALID_FOR: Duration = Duration::from_mins(5);

/// How long requests wait for one renewal. The arbiter's requests have two seconds.
const RENEWAL_WAIT: Duration = Duration::from_millis(250);

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// A token, and when the provider has last returned it.
type Confirmed<T> = (Arc<T>, Instant);

/// A request to the provider, and when it began.
type Renewal = (Shared<BoxFuture<'static, ()>>, Instant);

struct Lasting<T> {
    provider: Provider<T>,
    last: Arc<Mutex<Option<Confirmed<T>>>>,
    renewal: Mutex<Option<Renewal>>,
}

/// Wraps `provider`.
pub(crate) fn lasting<T: Send + Sync + 'static>(provider: &Provider<T>) -> Provider<T> {
    Arc::new(Lasting {
        provider: provider.clone(),
        last: Arc::default(),
        renewal: Mutex::default(),
    })
}

impl<T: Send + Sync + 'static> Lasting<T> {
    fn valid(&self) -> Option<Arc<T>> {
        let (token, at) = self.last.lock().clone()?;
        (at.elapsed() < VALID_FOR).then_some(token)
    }

    /// Asks the provider, unless that is in progress. The request is a task of its own, so that it outlasts its first caller.
    fn renew(&self) -> Renewal {
        let mut renewal = self.renewal.lock();
        renewal.take_if(|(task, _)| task.clone().now_or_never().is_some());
        let start = || {
            let (provider, last) = (self.provider.clone(), self.last.clone());
            let task = tokio::spawn(async move {
                if let Ok(token) = provider.get_credential().await {
                    *last.lock() = Some((token, Instant::now()));
                }
            });
            (task.map(drop).boxed().shared(), Instant::now())
        };
        renewal.get_or_insert_with(start).clone()
    }
}

#[async_trait]
impl<T: Send + Sync + 'static> CredentialProvider for Lasting<T> {
    type Credential = T;

    async fn get_credential(&self) -> Result<Arc<T>> {
        if self.valid().is_some() {
            let (renewal, began) = self.renew();
            let _ = timeout_at(began + RENEWAL_WAIT, renewal).await;
        }
        if let Some(token) = self.valid() {
            return Ok(token);
        }
        let token = self.provider.get_credential().await?;
        *self.last.lock() = Some((token.clone(), Instant::now()));
        Ok(token)
    }
}

impl<T> fmt::Debug for Lasting<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lasting").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Responds after the duration, with the token or with an error.
    #[derive(Debug)]
    struct Service(Mutex<(Duration, Option<u8>)>);

    #[async_trait]
    impl CredentialProvider for Service {
        type Credential = u8;

        async fn get_credential(&self) -> Result<Arc<u8>> {
            let (delay, token) = *self.0.lock();
            sleep(delay).await;
            token.map(Arc::new).ok_or(object_store::Error::Generic {
                store: "tokens",
                source: "down".into(),
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn token_outlasts_its_service_until_it_expires() {
        let slow = Duration::from_secs(30);
        let service = Arc::new(Service(Mutex::new((Duration::ZERO, Some(1)))));
        let provider = lasting(&(service.clone() as Provider<u8>));
        let token = async || provider.get_credential().await.ok().map(|token| *token);
        assert_eq!(token().await, Some(1));

        *service.0.lock() = (slow, Some(2));
        let started = Instant::now();
        assert_eq!([token().await, token().await], [Some(1); 2]);
        assert!(started.elapsed() < RENEWAL_WAIT * 2);

        *service.0.lock() = (Duration::ZERO, None);
        sleep(slow).await;
        assert_eq!(token().await, Some(2));
        sleep(VALID_FOR).await;
        assert_eq!(token().await, None);
    }
}
