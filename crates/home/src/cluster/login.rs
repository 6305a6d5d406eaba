//! Logs in to etcd and caches the token.
//!
//! etcd finishes checking a password even if the call was cancelled, and on a busy machine that takes longer than most
//! callers wait. A login therefore runs in its own task, and later callers wait for the same one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use meridian_etcd_api::EtcdError;
use meridian_runtime::TaskGroup;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tonic::{
    Code,
    metadata::{AsciiMetadataValue, MetadataMap},
};

use super::credentials::Credentials;
use crate::{Call, CallError, Outcome, Reply};

/// The deadline of a login that a node makes. A broken connection ends it earlier.
pub const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a call waits for such a login. The same as the default timeout of the call itself.
pub const LOGIN_WAIT_MAX: Duration = Duration::from_secs(10);

/// The metadata key that marks a token as that of a [`Login`]. If such a call has waited for another
/// [`generation`](crate::Home::generation), the home rejects the token without sending it to etcd.
pub const NODE_TOKEN: &str = "meridian-node-token";

/// Whether etcd has ever asked this process for a token. Built-in users log in only then, so that they cost nothing
/// while authentication is off. Their connections have no certificate that names a user.
static IS_TOKEN_REQUIRED: AtomicBool = AtomicBool::new(false);

/// A user's credentials and its current token.
pub struct Login {
    pub(super) credentials: Credentials,
    state: Arc<Mutex<State>>,
    tasks: TaskGroup,
}

#[derive(Default)]
struct State {
    /// The token and the home's [`generation`](crate::Home::generation) when it was issued.
    token: Option<(AsciiMetadataValue, u64)>,
    /// The last login, and the generation when it began.
    attempt: Option<(Attempt, u64)>,
}

/// Gets the result of a login.
type Attempt = watch::Receiver<Option<Result<Option<AsciiMetadataValue>, CallError>>>;

impl Login {
    /// Creates a login without a token.
    pub fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            state: Arc::default(),
            tasks: TaskGroup::root("login"),
        }
    }

    /// Whether calls log in first.
    pub fn is_in_use(&self) -> bool {
        IS_TOKEN_REQUIRED.load(Relaxed) || !self.credentials.is_builtin()
    }

    /// Returns true, and makes the next call log in again, if `error` rejects the token. That happens when it
    /// expires, when the member restarts, or when authentication is enabled after the login.
    pub fn discard_rejected_token(&self, error: &CallError) -> bool {
        let token_errors = [
            EtcdError::INVALID_AUTH_TOKEN,
            EtcdError::AUTH_OLD_REVISION,
            EtcdError::USER_EMPTY,
        ];
        let is_rejected = (error.outcome, error.code) == (Outcome::Rejected, Code::Unauthenticated)
            || token_errors.into_iter().any(|known| error.is(known));
        if is_rejected || error.is_auth_required() {
            IS_TOKEN_REQUIRED.store(true, Relaxed);
        }
        if is_rejected {
            self.state.lock().token = None;
        }
        // etcd denies permission, instead of asking for a token, if the connection has a certificate.
        is_rejected || error.is_auth_required() && self.credentials.is_builtin()
    }

    /// Adds the token to `metadata`, and logs in through `unary` if necessary. Adds nothing if authentication
    /// is disabled. Cancel-safe: the login continues.
    ///
    /// A token is used for one [`generation`](crate::Home::generation) only. A rebuilt cluster would not reject
    /// an old token, but block the call until the cluster reaches the raft index in that token.
    pub async fn add_to<F: Future<Output = Result<Reply, CallError>> + Send>(
        &self,
        metadata: &mut MetadataMap,
        generation: impl Fn() -> u64 + Send + 'static,
        unary: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> Result<(), CallError> {
        if !self.is_in_use() {
            return Ok(());
        }
        let current = generation();
        let mut attempt = {
            let state = &mut *self.state.lock();
            match (&state.token, &state.attempt) {
                (Some((token, issued_in)), _) if *issued_in == current => {
                    insert(metadata, token.clone());
                    return Ok(());
                }
                (_, Some((attempt, begun_in))) if *begun_in == current && is_running(attempt) => {
                    attempt.clone()
                }
                _ => {
                    let attempt = self.start(generation, unary);
                    state.attempt = Some((attempt.clone(), current));
                    attempt
                }
            }
        };
        let finished = timeout(LOGIN_WAIT_MAX, attempt.wait_for(Option::is_some)).await;
        let result = finished.ok().and_then(|result| result.ok()?.clone());
        let timed_out = || CallError::etcd(EtcdError::TIMEOUT, Outcome::NotSent);
        if let Some(token) = result.ok_or_else(timed_out)?? {
            insert(metadata, token);
        }
        Ok(())
    }

    fn start<F: Future<Output = Result<Reply, CallError>> + Send>(
        &self,
        generation: impl Fn() -> u64 + Send + 'static,
        unary: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> Attempt {
        let (sender, attempt) = watch::channel(None);
        let credentials = self.credentials.clone();
        let state = self.state.clone();
        let own = attempt.clone();
        self.tasks.spawn("attempt", async move {
            let deadline = Some(Instant::now() + LOGIN_TIMEOUT);
            let issued = credentials.log_in(|call| unary(Call { deadline, ..call }));
            let result = issued.await.and_then(|token| token.map(parse).transpose());
            let issued_in = generation();
            let state = &mut *state.lock();
            // A login that another has replaced may have gone to a former home.
            let last = state.attempt.as_ref();
            let is_last = last.is_some_and(|(last, _)| last.same_channel(&own));
            // "Disabled" is not cached: once authentication is enabled, etcd may run a call without a token as the
            // user in the client certificate, and no error would trigger a login.
            if is_last && let Ok(Some(token)) = &result {
                state.token = Some((token.clone(), issued_in));
            }
            sender.send_replace(Some(result));
        });
        attempt
    }
}

fn insert(metadata: &mut MetadataMap, token: AsciiMetadataValue) {
    metadata.insert("token", token);
    metadata.insert(NODE_TOKEN, AsciiMetadataValue::from_static("1"));
}

fn is_running(attempt: &Attempt) -> bool {
    // The task is dropped without a result if its runtime stops.
    attempt.borrow().is_none() && attempt.has_changed().is_ok()
}

fn parse(token: String) -> Result<AsciiMetadataValue, CallError> {
    let text = "etcd returned an invalid token";
    let invalid = |_| CallError::new(Code::Internal, text, Outcome::Rejected);
    token.parse().map_err(invalid)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, AtomicU64};

    use meridian_etcd_api::etcdserverpb::AuthenticateResponse;
    use prost::Message;
    use tokio::time::{sleep, timeout_at};

    use super::*;

    /// An overloaded cluster. Like etcd's client, it times out after 10 s unless the call has a deadline.
    async fn slow_etcd(call: Call, logins: Arc<AtomicU32>) -> Result<Reply, CallError> {
        logins.fetch_add(1, Relaxed);
        let default = Instant::now() + Duration::from_secs(10);
        let bcrypt = sleep(Duration::from_secs(73));
        let checked = timeout_at(call.deadline.unwrap_or(default), bcrypt).await;
        checked.map_err(|_| CallError::deadline_exceeded(Outcome::Unknown))?;
        let response = AuthenticateResponse {
            header: None,
            token: "token".to_owned(),
        };
        Ok(Reply {
            message: response.encode_to_vec().into(),
            metadata: MetadataMap::new(),
        })
    }

    async fn has_token(
        login: &Login,
        generation: &Arc<AtomicU64>,
        logins: &Arc<AtomicU32>,
    ) -> bool {
        let mut metadata = MetadataMap::new();
        let generation = generation.clone();
        let logins = logins.clone();
        let adding = login.add_to(
            &mut metadata,
            move || generation.load(Relaxed),
            move |call| slow_etcd(call, logins.clone()),
        );
        adding.await.is_ok() && metadata.contains_key("token")
    }

    #[tokio::test(start_paused = true)]
    async fn slow_login_is_sent_once_however_often_its_callers_give_up() {
        for limit in [Duration::from_millis(500), Duration::from_secs(3600)] {
            let login = Login::new(Credentials::new("node", "secret"));
            let generation = Arc::default();
            let logins = Arc::default();
            while timeout(limit, has_token(&login, &generation, &logins)).await != Ok(true) {
                assert_eq!(logins.load(Relaxed), 1);
            }
            assert_eq!(logins.load(Relaxed), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn login_at_another_home_does_not_wait_for_the_former_one() {
        let login = Login::new(Credentials::new("node", "secret"));
        let generation = Arc::default();
        let logins = Arc::default();
        for expected in [1, 2] {
            assert!(!has_token(&login, &generation, &logins).await);
            assert_eq!(logins.load(Relaxed), expected);
            generation.fetch_add(1, Relaxed);
        }
    }
}
