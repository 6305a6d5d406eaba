//! One request: its client, its rights, its metrics and its audit record.

use std::{
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use meridian_catalog::{
    CatalogHandle, access,
    draft::Draft,
    error::Error as CatalogError,
    owners::Owners,
    permissions::{Access, Resource, Rights, Token},
    store::{Caller, Store},
};
use meridian_engine::{Level, Position, View};
use meridian_keyspace::Revision;
use meridian_runtime::{
    audit::{self, AUTHOR, Author, Entry, Event},
    limits::Account,
    telemetry::requests::{ProtocolStats, RequestOutcome, RequestTimer},
    unix_ms,
};
use parking_lot::Mutex;

use crate::{
    error::{Error, Kind, Result, ensure},
    listeners::Listeners,
    names::{CONFIGS, ServiceName},
    settings::Settings,
};

static REQUESTS: ProtocolStats = ProtocolStats::new("nacos");

pub(crate) const NO_LOGINS: &str = "Nacos clients must log in, but nobody can. Set gateway.acl.default_policy=deny and create \
    logins (docs/nacos.md), or set gateway.nacos.allow_open=true";

/// A subscription keeps its token.
const TOKEN_BYTES_MAX: usize = 512;

/// Clients repeat their listeners every 30 s or so, and a stranger could send any number.
const SKIPPED_LISTENER_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What all connections share.
pub(crate) struct Gateway {
    pub(crate) catalog: CatalogHandle,
    pub(crate) listeners: Listeners,
    settings: Settings,
    last_ms: AtomicI64,
    /// When the log last reported a skipped listener.
    last_skip_logged: Mutex<Option<Instant>>,
}

impl Gateway {
    pub(crate) fn new(catalog: CatalogHandle, settings: Settings) -> Arc<Self> {
        Arc::new(Self {
            catalog,
            listeners: Listeners::default(),
            settings,
            last_ms: AtomicI64::new(0),
            last_skip_logged: Mutex::default(),
        })
    }

    /// Whether a client needs no login. The rules for anonymous clients still apply.
    pub(crate) fn is_open(&self) -> bool {
        let is_local = self.settings.port.listen.ip().is_loopback();
        self.settings.allow_open || (is_local && !self.catalog.store.engine.requires_auth())
    }

    /// Returns the time for a list of instances. It never decreases, because clients ignore an older list.
    pub(crate) fn now_ms(&self) -> i64 {
        let now = unix_ms();
        self.last_ms.fetch_max(now, Relaxed).max(now)
    }
}

/// One connection.
pub(crate) struct Client {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) account: Arc<Account>,
    /// Its last write, while the replica lacks that.
    unapplied: Mutex<Option<Position>>,
}

impl Client {
    pub(crate) fn new(gateway: Arc<Gateway>, account: Arc<Account>) -> Arc<Self> {
        Arc::new(Self {
            gateway,
            account,
            unapplied: Mutex::default(),
        })
    }

    pub(crate) fn store(&self) -> &Store {
        &self.gateway.catalog.store
    }

    pub(crate) fn owners(&self) -> &Arc<Owners> {
        &self.gateway.catalog.owners
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.account.peer.to_canonical()
    }

    /// Returns the replica once it has this connection's writes and, unless the home is silent, the gateway's.
    pub(crate) async fn view(&self) -> Result<View> {
        let engine = &self.store().engine;
        let unapplied = *self.unapplied.lock();
        let own = unapplied.map(|position| engine.surviving_revision(position));
        let others = engine
            .misses_acknowledged_write()
            .then(|| engine.acknowledged());
        let level = own.max(others).map_or(Level::Serializable, Level::Session);
        let view = match engine.admit_now_for(meridian_engine::Reader::Node, &level, Revision::ZERO)
        {
            Some(view) => view,
            // The client then connects again, so it never waits for a revision that a restore has taken away.
            None => Box::pin(self.store().admit(level))
                .await
                .map_err(|error| Kind::Loading.because(error))?,
        };
        self.unapplied
            .lock()
            .take_if(|position| Some(*position) == unapplied);
        Ok(view)
    }

    /// Returns the current rights of an `accessToken`, which can be empty.
    pub(crate) fn grant(&self, token: &str) -> Result<Grant> {
        let decoded = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
        let secret = (!token.is_empty()).then(|| str::from_utf8(&decoded).unwrap_or_default());
        let format = self.store().catalog.check_format();
        format.map_err(CatalogError::Format)?;
        let found = self
            .store()
            .catalog
            .read(|index| index.is_loaded().then(|| index.token(secret)));
        match found.ok_or(CatalogError::ReplicaLoading)? {
            Token::NotNeeded if self.gateway.is_open() => Ok(Grant(None)),
            Token::NotNeeded => Err(Kind::Denied.because(NO_LOGINS)),
            Token::Known(rights) if secret.is_some() || self.gateway.is_open() => {
                Ok(Grant(Some(rights)))
            }
            _ if secret.is_some() => Err(Kind::Denied.because(
                "the password or accessToken is not valid; ask an operator for a login (docs/nacos.md)",
            )),
            _ => Err(Kind::Denied.because(
                "accessToken is missing; give the client a username and a valid password",
            )),
        }
    }
}

/// Returns the `accessToken` for a password. Every gateway can check it without the home and without a signing key.
pub(crate) fn access_token(password: &str) -> String {
    URL_SAFE_NO_PAD.encode(password)
}

/// What a client may do. `None` allows everything.
pub(crate) struct Grant(pub(crate) Option<Box<dyn Rights>>);

impl Grant {
    fn allows(&self, region: &str, resource: Resource, name: &str, access: Access) -> bool {
        self.0
            .as_ref()
            .is_none_or(|rights| rights.allows(region, resource, name, access))
    }

    pub(crate) fn may_read_service(&self, region: &str, in_catalog: &str) -> bool {
        self.allows(region, Resource::Service, in_catalog, Access::Read)
    }

    pub(crate) fn may_read_config(&self, region: &str, path: &str) -> bool {
        self.allows(region, Resource::Key, &rule_name(path), Access::Read)
    }
}

/// Returns the name that `key` rules have for a config.
pub(crate) fn rule_name(path: &str) -> String {
    ["nacos/", path].concat()
}

/// A request in progress. It is recorded when this is dropped, so also if its client leaves.
pub(crate) struct Call<'a> {
    pub(crate) client: &'a Arc<Client>,
    pub(crate) store: &'a Store,
    pub(crate) token: &'a str,
    action: &'static str,
    grant: OnceLock<Grant>,
    may_write: AtomicBool,
    /// Whether a part of the request was denied, although the request succeeds.
    is_partly_denied: AtomicBool,
    /// What it writes, or was denied.
    target: OnceLock<String>,
    revision: OnceLock<i64>,
    timer: RequestTimer,
    result: Option<Result<(), Kind>>,
}

impl<'a> Call<'a> {
    /// `started` is `None` for a request that waits by design.
    pub(crate) fn new(
        client: &'a Arc<Client>,
        action: &'static str,
        token: &'a str,
        started: Option<Instant>,
    ) -> Self {
        Self {
            client,
            store: client.store(),
            token: &token[..token.floor_char_boundary(TOKEN_BYTES_MAX)],
            action,
            grant: OnceLock::new(),
            may_write: AtomicBool::new(false),
            is_partly_denied: AtomicBool::new(false),
            target: OnceLock::new(),
            revision: OnceLock::new(),
            timer: REQUESTS.start(action, started),
            result: None,
        }
    }

    pub(crate) fn finish<T>(mut self, result: &Result<T>) {
        match self
            .result
            .insert(result.as_ref().map(drop).map_err(|error| error.kind))
        {
            Ok(()) => self.timer.finish("Ok", RequestOutcome::Ok),
            Err(kind) => self.timer.finish(&format!("{kind:?}"), kind.outcome()),
        }
    }

    /// Checks the token. Without this, the request has no rights.
    pub(crate) async fn authenticate(&self) -> Result<()> {
        let mut grant = self.client.grant(self.token);
        // Another gateway may have just created the token.
        if grant.is_err()
            && !self.token.is_empty()
            && Box::pin(self.store.try_catch_up(Level::Linearizable)).await
        {
            grant = self.client.grant(self.token);
        }
        let _ = self.grant.set(grant?);
        Ok(())
    }

    pub(crate) fn grant(&self) -> Result<&Grant> {
        Ok(self.grant.get().ok_or(CatalogError::Unauthorized)?)
    }

    /// Requires access to a config, or with `NAMESPACE/` to a namespace.
    pub(crate) fn require_config(&self, path: &str, access: Access) -> Result<()> {
        self.require(
            Resource::Key,
            &rule_name(path),
            access,
            access == Access::Write,
            || path.to_owned(),
        )
    }

    pub(crate) fn require_service(&self, service: &ServiceName, access: Access) -> Result<()> {
        self.require(
            Resource::Service,
            &service.in_catalog,
            access,
            false,
            || service.path(),
        )?;
        // Gateways that were never asked for a service write nothing to the catalog.
        let _ = self.store.has_clients.set(());
        Ok(())
    }

    /// Requires the right to add an instance to a service.
    ///
    /// The default namespace and group share their names with Consul's services, and a login has no right to those.
    pub(crate) fn require_registration(&self, service: &ServiceName) -> Result<()> {
        self.require_service(service, Access::Write)?;
        let is_login = (self.grant()?.0.as_ref()).is_some_and(|rights| rights.is_login());
        let name = &service.in_catalog;
        let is_foreign = is_login
            && *name == service.name
            && (self.store.catalog).read(|index| index.belongs_to_agents(name));
        ensure!(
            !is_foreign,
            Denied,
            "the service {name:?} belongs to Consul's clients, so a login cannot register it. Choose another name or group, or \
             use a Consul token for that service as the password"
        );
        Ok(())
    }

    /// Requires the right to change what a service has in all regions.
    pub(crate) fn require_service_everywhere(&self, service: &ServiceName) -> Result<()> {
        self.require(
            Resource::Service,
            &service.in_catalog,
            Access::Write,
            true,
            || service.path(),
        )
    }

    fn require(
        &self,
        resource: Resource,
        name: &str,
        access: Access,
        is_global: bool,
        target: impl FnOnce() -> String,
    ) -> Result<()> {
        let grant = self.grant()?;
        let allows = |region: &String| grant.allows(region, resource, name, access);
        let is_allowed = allows(&self.store.region)
            && (!is_global || self.store.known_regions().iter().all(allows));
        if !is_allowed || access == Access::Write {
            self.target.get_or_init(target);
        }
        let who = if self.token.is_empty() {
            "a client without a valid login"
        } else {
            "this login"
        };
        ensure!(
            is_allowed,
            Denied,
            "{who} lacks the permission {} on {name:?}",
            format!("{resource:?}:{access:?}").to_lowercase()
        );
        self.may_write.fetch_or(access == Access::Write, Relaxed);
        Ok(())
    }

    /// Logs why one listener of a batch gets no changes. The protocol has no way to report that to the client.
    pub(crate) fn report_skipped_listener(&self, error: &Error) {
        self.is_partly_denied
            .fetch_or(error.kind == Kind::Denied, Relaxed);
        let mut last_logged = self.client.gateway.last_skip_logged.lock();
        if last_logged.is_none_or(|time| time.elapsed() >= SKIPPED_LISTENER_LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(
                client = %self.client.address(),
                reason = %error.message,
                "a Nacos client gets no changes of one config that it listens to"
            );
        }
    }

    /// Keeps a request that has changed nothing out of the audit log.
    pub(crate) fn omit_from_audit(&self) {
        self.may_write.store(false, Relaxed);
    }

    /// Writes keys that all regions share.
    pub(crate) async fn write(&self, plan: impl FnMut(&mut Draft) -> Result<()>) -> Result<()> {
        // Clients give up after 3 s, and would take a longer wait for a broken connection.
        ensure!(
            !self.store.is_cut_off(),
            Failed,
            "this gateway is cut off from the home, so nothing was written. Retry later"
        );
        let engine = &self.store.engine;
        let writing = Box::pin(self.store.write_with_revision(self, plan));
        let ((), revision) = AUTHOR.scope(Some(Arc::new(self.author())), writing).await?;
        let revision = Revision::new(*self.revision.get_or_init(|| revision as i64));
        engine.acknowledge(revision, None).await;
        let mut unapplied = self.client.unapplied.lock();
        if engine.revision() < revision
            && unapplied.is_none_or(|position| engine.surviving_revision(position) < revision)
        {
            *unapplied = Some(Position {
                epoch: engine.epoch(),
                revision,
            });
        }
        Ok(())
    }

    /// Deletes such a key.
    pub(crate) async fn delete(&self, key: &[u8]) -> Result<()> {
        let plan = |draft: &mut Draft| {
            draft.delete(key);
            Ok(())
        };
        self.write(plan).await
    }

    fn author(&self) -> Author {
        let rights = self.grant.get().and_then(|grant| grant.0.as_ref());
        Author::new(
            rights.map_or("", |rights| rights.user()),
            Some(self.client.address()),
            &self.store.region,
            "nacos",
        )
    }
}

impl Caller for Call<'_> {
    type Error = Error;

    fn is_authorized(&self) -> bool {
        self.may_write.load(Relaxed)
    }

    fn protects(&self, key: &[u8]) -> bool {
        let replica = self.store.engine.replica();
        key.starts_with(CONFIGS.as_bytes()) && replica.is_none_or(|keys| access::is_enforced(&keys))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.is_partly_denied.load(Relaxed) {
            self.result = Some(Err(Kind::Denied));
        }
        let event = match self.result {
            _ if !audit::is_enabled() => return,
            Some(Err(Kind::Denied)) => Event::Denied,
            _ if self.is_authorized() => Event::Write,
            _ => return,
        };
        let outcome = match self.result {
            Some(Ok(())) => "Ok",
            Some(Err(kind)) => &format!("{kind:?}"),
            None => "Unknown",
        };
        let mut entry = Entry::new(
            event,
            &self.author(),
            (self.action, outcome),
            self.target.get(),
        );
        entry.revision = self.revision.get().copied();
        entry.shorten(matches!(self.result, Some(Err(kind)) if kind != Kind::Failed));
        entry.record();
    }
}
