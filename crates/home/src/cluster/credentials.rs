//! An etcd user's password, which can change while a node runs.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use meridian_etcd_api::{EtcdError, Method, etcdserverpb as pb};
use meridian_runtime::tls::{Reloading, TlsError};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Code;

use crate::{Call, CallError, Outcome, Reply, call::decode};

/// The etcd user of an installation's hubs, unless the operator names one.
pub const HUB_USER: &str = "meridian:hub";

/// The etcd user of an installation's frontends, unless the operator names one.
pub const FRONTEND_USER: &str = "meridian:frontend";

/// `etcdctl --user` cannot name users with a colon, so no operator has them already.
pub(super) const BUILTIN_USERS: [&str; 2] = [HUB_USER, FRONTEND_USER];

const PASSWORD_BYTES_MAX: u64 = 4096;

/// A rejected password is tried again after as long as it has been rejected, within these limits. Each attempt
/// costs etcd about 100 ms of CPU.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

/// How long after it was due again a rejected password that nobody has needed is still reported.
const REPORT_TIME: Duration = Duration::from_secs(30);

/// An etcd user and its password, for one cluster. `Debug` omits the password.
///
/// Clones share what the cluster has accepted and rejected, so that all clients together retry a wrong password
/// at a low rate. While the cluster rejects a new password, the last one that it accepted stays in use. An operator
/// can therefore change the file first and etcd later.
///
/// The file of a built-in user has one password per line, the current one first. The former ones let a node log in at a
/// cluster that has not got the current one yet.
#[derive(Clone)]
pub struct Credentials {
    pub(super) user: String,
    source: Arc<Source>,
    state: Arc<Mutex<State>>,
}

enum Source {
    Fixed(Arc<String>),
    File(Reloading<String>),
}

#[derive(Default)]
struct State {
    accepted: Option<Arc<String>>,
    rejected: Option<Rejection>,
}

struct Rejection {
    password: Arc<String>,
    since: Instant,
    retry_at: Instant,
}

impl Credentials {
    /// Credentials with a password that never changes.
    pub fn new(user: &str, password: &str) -> Self {
        Self::of(user, Source::Fixed(Arc::new(password.to_owned())))
    }

    /// The etcd user.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Whether the installation creates this user itself.
    pub fn is_builtin(&self) -> bool {
        BUILTIN_USERS.contains(&self.user())
    }

    /// Credentials with the password in `file`, which is read again when it changes.
    ///
    /// # Errors
    /// If the file cannot be read, is empty or is too large.
    pub fn from_file(user: &str, file: &Path) -> Result<Self, TlsError> {
        let file = PathBuf::from(file);
        let password = Reloading::new(vec![file.clone()], move || read_password(&file))?;
        Ok(Self::of(user, Source::File(password)))
    }

    fn of(user: &str, source: Source) -> Self {
        Self {
            user: user.to_owned(),
            source: Arc::new(source),
            state: Arc::default(),
        }
    }

    /// Returns the same credentials for another cluster.
    #[must_use]
    pub(super) fn for_another_cluster(&self) -> Self {
        Self {
            state: Arc::default(),
            ..self.clone()
        }
    }

    /// Whether the cluster rejects the current password.
    pub fn is_rejected(&self) -> bool {
        let current = self.password();
        let state = self.state.lock();
        // The home's hub is about to change it.
        if self.is_builtin() && state.accepted.is_some() {
            return false;
        }
        state.rejected.as_ref().is_some_and(|rejected| {
            let is_recent = Instant::now() < rejected.retry_at + REPORT_TIME;
            rejected.password == current && (is_recent || state.accepted.is_some())
        })
    }

    /// Logs in through `unary`. Returns the token, or `None` if authentication is disabled.
    pub(super) async fn log_in<F>(
        &self,
        unary: impl Fn(Call) -> F,
    ) -> Result<Option<String>, CallError>
    where
        F: Future<Output = Result<Reply, CallError>>,
    {
        // Only together with the current password, so that they are retried as rarely.
        let mut former = Vec::new();
        while let Some(password) = self.next_attempt().or_else(|| former.pop()) {
            if password == self.password() {
                former = self.former_passwords();
            }
            let request = pb::AuthenticateRequest {
                name: self.user.clone(),
                password: password.to_string(),
            };
            match unary(Call::encode(Method::AuthAuthenticate, &request)).await {
                Err(error) if error.is(EtcdError::AUTH_FAILED) => self.note_rejected(password),
                Err(error) if error.is(EtcdError::AUTH_NOT_ENABLED) => {
                    *self.state.lock() = State::default();
                    return Ok(None);
                }
                reply => {
                    let response: pb::AuthenticateResponse = decode(reply?.message)?;
                    let mut state = self.state.lock();
                    state
                        .rejected
                        .take_if(|rejected| rejected.password == password);
                    state.accepted = Some(password);
                    return Ok(Some(response.token));
                }
            }
        }
        // Not etcd's own error, which a client would blame on its own password.
        let mut text = format!(
            "meridian: etcd rejects the password of the node's user {:?}",
            self.user
        );
        let password = self.password();
        if password.trim() != *password {
            text += ". The password starts or ends with a space; remove that from its file, unless it is meant";
        }
        Err(CallError::new(
            Code::PermissionDenied,
            text,
            Outcome::Rejected,
        ))
    }

    /// The current password.
    pub fn password(&self) -> Arc<String> {
        let contents = self.contents();
        match contents.split_once('\n') {
            Some((current, _)) if self.is_builtin() => Arc::new(current.to_owned()),
            Some(_) | None => contents,
        }
    }

    /// Returns the former passwords of a built-in user, oldest first.
    pub(super) fn former_passwords(&self) -> Vec<Arc<String>> {
        if !self.is_builtin() {
            return Vec::new();
        }
        let contents = self.contents();
        let former = contents.lines().skip(1);
        let mut former: Vec<_> = former.map(|line| Arc::new(line.to_owned())).collect();
        former.reverse();
        former
    }

    fn contents(&self) -> Arc<String> {
        match &*self.source {
            Source::Fixed(password) => password.clone(),
            Source::File(file) => file.current(),
        }
    }

    fn next_attempt(&self) -> Option<Arc<String>> {
        let current = self.password();
        let state = &mut *self.state.lock();
        match &mut state.rejected {
            Some(rejected) if rejected.password != current => {}
            Some(rejected) if Instant::now() < rejected.retry_at => return state.accepted.clone(),
            // Before the response, so that only one client makes this attempt.
            Some(rejected) => rejected.postpone(),
            None => {}
        }
        Some(current)
    }

    fn note_rejected(&self, password: Arc<String>) {
        let current = self.password();
        let state = &mut *self.state.lock();
        let was_accepted = state.accepted.take_if(|old| *old == password).is_some();
        if password != current {
            // The password has changed in etcd, probably to the current one.
            state.rejected.take_if(|_| was_accepted);
            return;
        }
        state.rejected.take_if(|old| old.password != password);
        let rejection = state.rejected.get_or_insert_with(|| {
            // The hubs change the password of a built-in user by themselves. A password without a file is a
            // caller's, who gets the error, and may be a stranger.
            if !self.is_builtin() && matches!(*self.source, Source::File(_)) {
                tracing::warn!(
                    user = self.user,
                    "etcd rejected the node's password; correct its password_file"
                );
            }
            let now = Instant::now();
            Rejection {
                password,
                since: now,
                retry_at: now,
            }
        });
        rejection.postpone();
    }
}

impl Rejection {
    fn postpone(&mut self) {
        self.retry_at =
            Instant::now() + self.since.elapsed().clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({})", self.user)
    }
}

fn read_password(file: &Path) -> Result<String, TlsError> {
    const REMEDY: &str = "use a file that contains only the password";
    let unreadable = |error| TlsError::new(file, format!("cannot read it ({error})"), REMEDY);
    if fs::metadata(file).map_err(unreadable)?.len() > PASSWORD_BYTES_MAX {
        return Err(TlsError::new(file, "is too large", REMEDY));
    }
    match meridian_runtime::text::read(file)
        .map_err(unreadable)?
        .trim_end_matches(['\r', '\n'])
    {
        "" => Err(TlsError::new(file, "is empty", REMEDY)),
        password => Ok(password.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use futures_util::future::join_all;
    use prost::Message;

    use super::*;

    /// Logs in at a cluster that accepts `password`, and counts its rejections.
    async fn log_in(credentials: &Credentials, password: &str, rejections: &Cell<u32>) -> bool {
        let etcd = |call: Call| {
            let request = pb::AuthenticateRequest::decode(call.message).unwrap();
            let is_right = request.password == password;
            rejections.set(rejections.get() + u32::from(!is_right));
            let reply = Reply {
                message: Default::default(),
                metadata: Default::default(),
            };
            ready(if is_right {
                Ok(reply)
            } else {
                Err(EtcdError::AUTH_FAILED.into())
            })
        };
        credentials.log_in(etcd).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn all_clients_together_retry_a_wrong_password_rarely() {
        let credentials = Credentials::new("node", "wrong");
        let rejections = Cell::new(0);
        let clients = vec![credentials.clone(); 20];
        for _ in 0..600 {
            join_all(
                clients
                    .iter()
                    .map(|client| log_in(client, "right", &rejections)),
            )
            .await;
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert!(credentials.is_rejected());
        assert!(
            (8..=13).contains(&rejections.get()),
            "{rejections:?} in a minute"
        );
        tokio::time::advance(RETRY_DELAY_MAX).await;
        assert!(log_in(&credentials, "wrong", &rejections).await);
        assert!(!credentials.is_rejected());
    }

    #[tokio::test(start_paused = true)]
    async fn rejection_names_a_stray_space() {
        for (password, is_named) in [("secret ", true), (" secret", true), ("a secret", false)] {
            let credentials = Credentials::new("node", password);
            let login = credentials.log_in(|_| ready(Err(EtcdError::AUTH_FAILED.into())));
            let error = login.await.unwrap_err().to_string();
            assert_eq!(error.contains("space"), is_named, "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_builtin_user_falls_back_on_former_passwords() {
        for (user, password, is_accepted) in [
            (HUB_USER, "new", true),
            (HUB_USER, "old", true),
            (HUB_USER, "first", true),
            (HUB_USER, "other", false),
            ("node", "old", false),
        ] {
            let credentials = Credentials::new(user, "new\nold\nfirst");
            let rejections = Cell::new(0);
            for _ in 0..10 {
                assert_eq!(
                    log_in(&credentials, password, &rejections).await,
                    is_accepted
                );
            }
            assert!(rejections.get() <= 3, "{rejections:?} for {password}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_login_fails_if_the_file_changes_before_etcd() {
        let old = Credentials::new("node", "old");
        let rejections = Cell::new(0);
        assert!(log_in(&old, "old", &rejections).await);
        let new = Credentials {
            state: old.state,
            ..Credentials::new("node", "new")
        };
        assert!(log_in(&new, "old", &rejections).await);
        assert!(new.is_rejected());
        assert!(log_in(&new, "new", &rejections).await);
        assert!(!new.is_rejected());
    }
}
