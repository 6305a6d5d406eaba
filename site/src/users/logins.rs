//! Keeps the auth tokens of clients valid across moves of the home (decision 0020).
//!
//! A token works only in the etcd cluster that issued it. etcd can neither import a token, nor act for a user without the password.
//! So the hubs repeat the login:
//!
//! 1. When a client logs in, the home's hub encrypts the login request with a key derived from the resulting token. It stores the
//!    result under a digest of the token, and does not keep the token itself.
//! 2. The hubs of all sites exchange these entries in [`Batch`]es.
//! 3. When the client presents its token to a later home, that home's hub decrypts the request and logs in with it.
//! 4. The hub puts the new token into the client's calls. So etcd still checks the password and every permission.
//!
//! A token must not outlive what etcd would have allowed. An entry therefore ends when the token expires, and when the user's
//! password changes. Entries exist only in memory.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::{
    aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey},
    hmac,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use meridian_home::{
    Call, CallError, EtcdError, Method, Outcome, Reply,
    cluster::{AuthPolicy, LOGIN_TIMEOUT, UserCache},
    operations,
};
use meridian_revlog::Epoch;
use meridian_runtime::{limits::Origin, unix_secs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{OwnedMutexGuard, watch},
    time::Instant,
};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

/// The metadata keys that carry a token: the first for gRPC clients, the second for JSON clients.
pub(crate) const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// With these limits the table takes at most 40 MB.
const LOGINS_MAX: usize = 32_768;
const LOGINS_PER_USER_MAX: usize = 8192;
const REQUEST_BYTES_MAX: usize = 512;

/// The most logins in one message.
pub(crate) const BATCH_MAX: usize = 512;

/// etcd's default `--auth-token-ttl`. It applies unless a shorter TTL has been measured.
const IDLE_TTL_DEFAULT: Duration = Duration::from_secs(300);

/// A use of a token that another hub reports counts only if it is this much later than the known use. Otherwise the delay of each
/// message between the hubs would keep the token alive forever.
const USE_PRECISION: Duration = Duration::from_secs(1);

type Id = u128;

/// The tokens that this hub has obtained for one user, by a digest of the login request.
type LocalTokens = Arc<tokio::sync::Mutex<HashMap<Id, AsciiMetadataValue>>>;

/// What is known about one token.
#[derive(Clone, Serialize, Deserialize)]
struct Login {
    epoch: Epoch,
    user: String,
    /// The encrypted request, in Base64.
    request: String,
    /// A digest of the password's hash at the time of the login. Any change of the password ends the token, as in etcd.
    password: Option<u64>,
    /// When the token expires, in Unix seconds, if it is a JWT. A simple token expires after it has been idle.
    expires: Option<u64>,
}

struct Entry {
    login: Login,
    added: Instant,
    used: Instant,
    /// The value of `used` when the entry was last marked as changed, so that other hubs receive it.
    shared: Instant,
    sequence: u64,
}

impl Entry {
    fn is_valid(&self, idle_ttl: Duration) -> bool {
        match self.login.expires {
            Some(at) => unix_secs() < at,
            None => self.used.elapsed() < idle_ttl,
        }
    }
}

/// How far one hub has read the table of another.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(crate) table: u64,
    sequence: u64,
}

/// The logins that have changed after some [`Cursor`], each with its idle time.
#[derive(Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) end: Cursor,
    idle_ttl: Duration,
    logins: Vec<(Id, Login, Duration)>,
}

impl Batch {
    pub(crate) fn is_full(&self) -> bool {
        self.logins.len() >= BATCH_MAX
    }
}

struct Table {
    entries: HashMap<Id, Entry>,
    end: Cursor,
    idle_ttl: Duration,
    local: (Epoch, HashMap<String, LocalTokens>),
}

impl Table {
    fn insert(&mut self, id: Id, login: Login, used: Instant) {
        self.end.sequence += 1;
        let entry = Entry {
            login,
            added: Instant::now(),
            used,
            shared: used,
            sequence: self.end.sequence,
        };
        if self.entries.len() < LOGINS_MAX || self.entries.contains_key(&id) {
            self.entries.insert(id, entry);
        }
    }
}

/// The logins at all homes whose tokens can still be valid.
pub(crate) struct Logins {
    table: Mutex<Table>,
    users: Arc<UserCache>,
    /// Signals a new login.
    pub(crate) added: watch::Sender<()>,
    /// A key that only this process has. It is used for the digests of login requests, which contain passwords.
    secret: hmac::Key,
}

/// A token that a client has presented, and that has an entry.
pub(crate) struct Presented {
    id: Id,
    token: Vec<u8>,
    /// The epoch in which the token was issued.
    pub(crate) epoch: Epoch,
}

/// The token of this home that replaces a [`Presented`] token, or the login that is needed to get it.
pub(crate) enum Replacement {
    Known(AsciiMetadataValue),
    Needed(RepeatedLogin),
}

/// A login that the hub must make for a client. Other replacements for the same user wait while this value exists.
pub(crate) struct RepeatedLogin {
    presented: Id,
    request: Vec<u8>,
    local: OwnedMutexGuard<HashMap<Id, AsciiMetadataValue>>,
}

impl Logins {
    pub(crate) fn new(users: Arc<UserCache>) -> Self {
        let secret = hmac::Key::generate(hmac::HMAC_SHA256, &aws_lc_rs::rand::SystemRandom::new());
        let secret = secret.expect("the system has random numbers");
        let end = Cursor {
            table: id_of(&secret, b"table") as u64,
            sequence: 0,
        };
        Self {
            table: Mutex::new(Table {
                entries: HashMap::new(),
                end,
                idle_ttl: IDLE_TTL_DEFAULT,
                local: Default::default(),
            }),
            users,
            added: watch::Sender::new(()),
            secret,
        }
    }

    /// Notes that the home of `epoch` has answered `request`, a login of `user`, with `token`.
    pub(crate) fn add(&self, epoch: Epoch, user: String, request: &[u8], token: &[u8]) {
        let mut sealed = request.to_vec();
        if request.len() > REQUEST_BYTES_MAX
            || cipher(token)
                .seal_in_place_append_tag(nonce(), Aad::empty(), &mut sealed)
                .is_err()
        {
            return;
        }
        let login = Login {
            epoch,
            request: URL_SAFE_NO_PAD.encode(sealed),
            password: self.password_digest(&user),
            expires: jwt_expiry(token),
            user,
        };
        let table = &mut *self.table.lock();
        let own = table.entries.iter();
        let own = own.filter(|(_, entry)| entry.login.user == login.user);
        if (table.entries.len() >= LOGINS_MAX || own.clone().count() >= LOGINS_PER_USER_MAX)
            && let Some((&oldest, _)) = own.min_by_key(|(_, entry)| entry.used)
        {
            table.entries.remove(&oldest);
        }
        table.insert(token_id(token), login, Instant::now());
        self.added.send_replace(());
    }

    fn password_digest(&self, user: &str) -> Option<u64> {
        let users = self.users.known().users?;
        Some(token_id(users.passwords.get(user)?.as_bytes()) as u64)
    }

    /// Looks up the token in a call's metadata.
    pub(crate) fn find(&self, metadata: &MetadataMap) -> Option<Presented> {
        let token = TOKEN_KEYS
            .iter()
            .find_map(|key| metadata.get(*key))?
            .as_bytes();
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        let id = token_id(token);
        let epoch = self.table.lock().entries.get(&id)?.login.epoch;
        let token = token.to_vec();
        Some(Presented { id, token, epoch })
    }

    /// Whether a call has a token, and its user is not known to have the role `root`.
    pub(crate) fn is_restricted(&self, metadata: &MetadataMap) -> bool {
        let is_root = || {
            let id = self.find(metadata)?.id;
            let users = self.users.known().users?;
            let table = self.table.lock();
            Some(users.is_root(&table.entries.get(&id)?.login.user))
        };
        TOKEN_KEYS.iter().any(|key| metadata.contains_key(*key)) && is_root() != Some(true)
    }

    /// Notes that etcd has accepted the token or its replacement, which restarts its idle time.
    pub(crate) fn note_use(&self, presented: &Presented) {
        let table = &mut *self.table.lock();
        if let Some(entry) = table.entries.get_mut(&presented.id) {
            entry.used = Instant::now();
            if entry.used - entry.shared > table.idle_ttl / 10 {
                table.end.sequence += 1;
                (entry.shared, entry.sequence) = (entry.used, table.end.sequence);
            }
        }
    }

    /// Looks for a token of the home in `epoch` that replaces an earlier home's token. The result differs from `rejected`, a
    /// replacement that etcd has just refused.
    pub(crate) async fn replace(
        &self,
        presented: &Presented,
        epoch: Epoch,
        rejected: Option<&AsciiMetadataValue>,
    ) -> Result<Replacement, CallError> {
        let opened = self.open(presented, epoch);
        let (request, local) = opened.ok_or(EtcdError::INVALID_AUTH_TOKEN)?;
        // Clients with the same user and password share one replacement, because each login costs etcd about 60 ms.
        let local = local.lock_owned().await;
        let known = local.get(&id_of(&self.secret, &request));
        Ok(match known.filter(|token| Some(*token) != rejected) {
            Some(token) => Replacement::Known(token.clone()),
            None => Replacement::Needed(RepeatedLogin {
                presented: presented.id,
                request,
                local,
            }),
        })
    }

    /// Logs in with `send` for the client at `origin`, and keeps the token for [`Logins::replace`].
    pub(crate) async fn repeat<F: Future<Output = Result<Reply, CallError>>>(
        &self,
        RepeatedLogin {
            presented,
            request,
            mut local,
        }: RepeatedLogin,
        origin: Origin,
        send: impl FnOnce(Call) -> F,
    ) -> Result<AsciiMetadataValue, CallError> {
        let invalid = || CallError::from(EtcdError::INVALID_AUTH_TOKEN);
        let key = id_of(&self.secret, &request);
        let login = Call {
            deadline: Some(Instant::now() + LOGIN_TIMEOUT),
            origin,
            ..Call::new(Method::AuthAuthenticate, request.into())
        };
        let reply = match send(login.clone()).await {
            Ok(reply) => reply,
            Err(error)
                if error.outcome != Outcome::Rejected
                    || error.is_transient()
                    || error.is(EtcdError::TOO_MANY_REQUESTS) =>
            {
                return Err(CallError::no_connection());
            }
            Err(_) => {
                self.table.lock().entries.remove(&presented);
                return Err(invalid());
            }
        };
        let (_, token) = operations::login(&login, &reply).ok_or_else(invalid)?;
        let token = AsciiMetadataValue::try_from(token).map_err(|_| invalid())?;
        if local.len() >= LOGINS_PER_USER_MAX {
            local.clear();
        }
        local.insert(key, token.clone());
        Ok(token)
    }

    /// Decrypts the login request, unless the token would have ended at the home that issued it.
    fn open(&self, presented: &Presented, epoch: Epoch) -> Option<(Vec<u8>, LocalTokens)> {
        let table = &mut *self.table.lock();
        let entry = table.entries.get(&presented.id)?;
        let login = &Some(entry)
            .filter(|entry| entry.is_valid(table.idle_ttl))?
            .login;
        let passwords = login.password.zip(self.password_digest(&login.user));
        if passwords.is_some_and(|(then, now)| then != now) {
            return None;
        }
        let mut sealed = URL_SAFE_NO_PAD.decode(&login.request).ok()?;
        let request = cipher(&presented.token).open_in_place(nonce(), Aad::empty(), &mut sealed);
        if table.local.0 != epoch {
            table.local = (epoch, HashMap::new());
        }
        let local = table.local.1.entry(login.user.clone()).or_default();
        Some((request.ok()?.to_vec(), local.clone()))
    }

    /// Handles a change of users that this hub has not made, and that happened after `since`.
    ///
    /// A login after that time may have used a new password, while the hub recorded the digest of the old password. Those digests
    /// are removed, so that they do not end valid tokens.
    pub(crate) fn forget_passwords(&self, since: Instant) {
        let table = &mut *self.table.lock();
        for entry in table.entries.values_mut() {
            if entry.added >= since && entry.login.password.take().is_some() {
                table.end.sequence += 1;
                entry.sequence = table.end.sequence;
            }
        }
    }

    /// Applies the home's measurement of `--auth-token-ttl`.
    pub(crate) fn set_idle_ttl(&self, policy: &AuthPolicy) {
        let measured = Duration::from_secs(policy.token_ttl_seconds.into());
        let ttl = &mut self.table.lock().idle_ttl;
        if policy.has_token_expired {
            *ttl = measured;
        } else if measured > *ttl {
            *ttl = IDLE_TTL_DEFAULT;
        }
    }

    /// Drops all logins. Disabling authentication ends all tokens.
    pub(crate) fn clear(&self) {
        let table = &mut *self.table.lock();
        (table.entries, table.local) = Default::default();
    }

    /// Returns the next changes after `cursor`, and drops expired logins.
    pub(crate) fn changes(&self, cursor: Cursor) -> Batch {
        let table = &mut *self.table.lock();
        let after = Some(cursor).filter(|cursor| cursor.table == table.end.table);
        let after = after.unwrap_or_default().sequence;
        let entries = &mut table.entries;
        entries.retain(|_, entry| entry.is_valid(IDLE_TTL_DEFAULT));
        let changed = entries.iter().filter(|(_, entry)| entry.sequence > after);
        let changed: BTreeMap<_, _> = changed
            .map(|(id, entry)| (entry.sequence, (id, entry)))
            .collect();
        let mut end = table.end;
        if let Some(next) = changed.keys().nth(BATCH_MAX) {
            end.sequence = next - 1;
        }
        let logins = changed.into_values().take(BATCH_MAX);
        Batch {
            end,
            idle_ttl: table.idle_ttl,
            logins: logins
                .map(|(id, entry)| (*id, entry.login.clone(), entry.used.elapsed()))
                .collect(),
        }
    }

    /// Adds the logins that another hub has sent. If they come from the home, they replace the entries that this hub has.
    pub(crate) fn merge(&self, batch: Batch, is_from_home: bool) {
        let table = &mut *self.table.lock();
        if is_from_home {
            table.idle_ttl = batch.idle_ttl;
        }
        for (id, login, idle) in batch.logins {
            let Some(used) = Instant::now().checked_sub(idle) else {
                continue;
            };
            match table.entries.get_mut(&id) {
                Some(known) if is_from_home => (known.login, known.used) = (login, used),
                Some(known) if used > known.used + USE_PRECISION => known.used = used,
                Some(_) => {}
                None => table.insert(id, login, used),
            }
        }
        // The sender does not report which logins it has dropped, and one user must not fill this table.
        if table.entries.len() > LOGINS_PER_USER_MAX {
            let mut by_user = HashMap::<&str, Vec<(Instant, Id)>>::new();
            for (id, entry) in &table.entries {
                by_user
                    .entry(&entry.login.user)
                    .or_default()
                    .push((entry.used, *id));
            }
            let mut excess = Vec::new();
            for mut own in by_user.into_values() {
                own.sort_unstable();
                excess.extend(own.into_iter().rev().skip(LOGINS_PER_USER_MAX));
            }
            for (_, id) in excess {
                table.entries.remove(&id);
            }
        }
    }
}

fn id_of(key: &hmac::Key, message: &[u8]) -> Id {
    let digest = hmac::sign(key, message);
    Id::from_le_bytes(*digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

fn token_id(token: &[u8]) -> Id {
    id_of(&hmac::Key::new(hmac::HMAC_SHA256, token), b"id")
}

fn cipher(token: &[u8]) -> LessSafeKey {
    let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, token), b"key");
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, key.as_ref()).expect("the key has 32 bytes"))
}

/// Returns a constant nonce. That is safe, because each key encrypts only one login, and AES-GCM-SIV tolerates a repeated nonce.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn jwt_expiry(token: &[u8]) -> Option<u64> {
    let [_, claims, _] = token.split(|byte| *byte == b'.').collect::<Vec<_>>()[..] else {
        return None;
    };
    let claims: serde_json::Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;
    Some(claims["exp"].as_f64()? as u64)
}
