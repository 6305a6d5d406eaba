//! What this protocol supplies to a node and to the binary.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
};

use anyhow::{Context, Result, anyhow};
use meridian_catalog::{
    access,
    catalog::{Catalog, Topic},
    keys::{count, scan},
    permissions::{Access, Resource, Rule, TOKENS_EXPOSED, Token},
};
use meridian_conf::{Conf, ProtocolTable};
use meridian_engine::{DerivedState, Engine, FrontendStatus, quota::Content};
use meridian_frontend::{
    CatalogUse, DeveloperLogin, Frontend, Opened, Protocol, Shared, SpaceRequest,
    command::Command,
    example::{Example, ExamplePort},
    login::default_frontend_login,
    port::{self, BoundPort},
    scope_problem,
};
use meridian_history::{
    Claim, Space,
    protocol::{FileFormat, Presentation},
};
use meridian_keyspace::{Change, KeyRange, KeyScope, SharedKeyspace};
use meridian_runtime::{accept::Server, tls};
use tokio::net::TcpListener;

use crate::{
    call::{Gateway, NO_LOGINS},
    configs::TYPES,
    developer::PasswordLogin,
    grpc, http, import,
    names::{self, CONFIGS, ConfigName, NAMESPACES, PREFIX},
    settings::{GRPC_KEY, Settings, TABLE, grpc_address},
    space::Configs,
    versions,
};

/// With port 0, the port for gRPC can be in use.
const BIND_ATTEMPTS: usize = 32;

const NO_ETCD_USER: &str = "Nacos clients get errors, because etcd has authentication enabled and this gateway has no user with \
    the role root for them. Set gateway.nacos.user and password_file. An installation has its own user once no protocol is open without a login";

const ISOLATED: &str = "this gateway reaches neither the home nor most gateways of its region, so it asks its Nacos clients to try \
    another. If the others work, repair its network or stop it";

/// Nacos' naming and configuration, over gRPC and HTTP.
pub struct Nacos;

impl Protocol for Nacos {
    fn name(&self) -> &'static str {
        "Nacos"
    }

    fn table(&self) -> Option<&'static ProtocolTable> {
        Some(&TABLE)
    }

    fn open(&self, conf: &Conf) -> Result<Option<Opened>> {
        conf.protocol()
            .map(|settings| open(conf, settings))
            .transpose()
    }

    fn check(&self, conf: &Conf, scope: &KeyScope) -> Vec<String> {
        let needed = [PREFIX, meridian_catalog::keys::PREFIX].map(str::as_bytes);
        Vec::from_iter(
            conf.protocol::<Settings>()
                .and_then(|_| scope_problem(scope, TABLE.path, needed)),
        )
    }

    fn quota_ranges(&self, _: &Conf, name: &str) -> Vec<(KeyRange, Content)> {
        let range = |prefix| {
            (
                KeyRange::prefix([prefix, name].concat().as_bytes()),
                Content::Keys,
            )
        };
        [CONFIGS, names::SERVICES].map(range).into()
    }

    fn namespace_rules(&self, namespace: &str, access: Access) -> Result<Vec<Rule>> {
        let mut rules = names::service_rules(namespace, access)
            .map_err(|error| anyhow!("{namespace:?}: {}", error.message))?;
        rules.push(Rule {
            resource: Resource::Key,
            prefix: crate::call::rule_name(&format!("{namespace}/")),
            access: Some(access),
        });
        Ok(rules)
    }

    fn presentation(&self) -> Presentation {
        Presentation {
            label: "Nacos configs",
            help: "Use the names of Nacos' configs: NAMESPACE/GROUP/DATAID",
            creation_note: Some(
                "The name is NAMESPACE/GROUP/DATAID, such as public/DEFAULT_GROUP/app.yaml.",
            ),
            login: Some("Nacos password"),
            has_titles: true,
            has_listeners: true,
            types: &TYPES,
            file_format: Some(FileFormat {
                extension: "zip",
                module: include_str!("../page/files.mjs"),
            }),
            ..Presentation::default()
        }
    }

    fn claim(&self, _: &Conf, _: &Engine, key: &[u8]) -> Option<Claim> {
        key.starts_with(CONFIGS.as_bytes())
            .then_some(Claim::Protected("is a Nacos config; use --nacos"))
    }

    fn has_protected_data(&self, _conf: &Conf, keys: &Arc<SharedKeyspace>) -> bool {
        access::is_enforced(keys) && access::is_or_was_used(keys, CONFIGS.as_bytes())
    }

    fn import(&self) -> Option<Command> {
        Some(import::command())
    }

    fn example(&self) -> Option<Example> {
        Some(Example {
            ports: &[ExamplePort {
                key: "listen",
                title: "Nacos",
                number: 8848,
            }],
            settings: "allow_open = true",
            ..Example::default()
        })
    }
}

fn open(conf: &Conf, settings: &Settings) -> Result<Opened> {
    let mut bound = bind(settings);
    if settings.port.listen.port() == 0 {
        for _ in 1..BIND_ATTEMPTS {
            bound = bound.or_else(|_| bind(settings));
        }
    }
    let (mut main, second) = bound?;
    // DNS rebinding gains nothing where every request needs a password.
    if main.browsers.hosts.is_empty()
        && !settings.allow_open
        && !settings.port.listen.ip().is_loopback()
    {
        main.browsers.hosts.push("*".to_owned());
    }
    let ports = [
        ("listen", main.listener.local_addr()?),
        ("grpc", second.local_addr()?),
    ];
    let grpc_tls = port::tls(settings.port.tls.as_ref(), tls::Protocol::Http)?;
    let changes = Arc::new(Changes::default());
    let settings = settings.clone();
    Ok(Opened {
        derived: Some(changes.clone()),
        catalog: CatalogUse::Shares,
        login: settings.login.clone().or(default_frontend_login(conf)),
        ..Opened::new(move |shared: &Shared<'_>| {
            let catalog = shared.catalog.context("the catalog has not started")?;
            changes.0.get_or_init(|| catalog.store.catalog.clone());
            let gateway = Gateway::new(catalog.clone(), settings);
            let server = Server::new("nacos", shared.tasks);
            let pruning = versions::prune_for_ever(catalog.store.clone());
            server.tasks().spawn_until_stopped("versions", pruning);
            http::listen(&server, main, shared.limiter, gateway.clone());
            let own = gateway.clone();
            server.listen(second, grpc_tls, shared.limiter, move |client| {
                grpc::serve(own.clone(), client)
            });
            Ok(Running {
                gateway,
                server,
                ports,
            })
        })
    })
}

fn bind(settings: &Settings) -> Result<(BoundPort, TcpListener)> {
    let main = port::open(&settings.port, tls::Protocol::Http1)?;
    let address = grpc_address(main.listener.local_addr()?)
        .context("gateway.nacos.listen: the port is too high")?;
    Ok((main, port::bind(GRPC_KEY, address)?))
}

/// Wakes those that wait for this protocol's keys.
#[derive(Default)]
struct Changes(OnceLock<Arc<Catalog>>);

impl DerivedState for Changes {
    /// The catalog then wakes all waiters.
    fn rebuild(&self, _: &Arc<SharedKeyspace>) {}

    fn apply(&self, change: &Arc<Change>) {
        for key in change.events.iter().map(|event| event.record.key()) {
            if key.starts_with(PREFIX.as_bytes())
                && let Some(catalog) = self.0.get()
            {
                catalog.wake(Topic::Key(names::topic_of(key).to_vec()));
            }
        }
    }
}

struct Running {
    gateway: Arc<Gateway>,
    server: Server,
    ports: [(&'static str, SocketAddr); 2],
}

impl Frontend for Running {
    fn status(&self) -> FrontendStatus {
        let store = &self.gateway.catalog.store;
        let has_no_tokens = store
            .catalog
            .read(|index| index.is_loaded() && matches!(index.token(None), Token::NotNeeded));
        let has_acls = store
            .catalog
            .read(|index| index.is_loaded() && matches!(index.token(None), Token::Known(_)));
        let is_exposed = has_acls && store.are_tokens_exposed();
        let format = store.format_problem();
        let problems = [
            (store.engine.lacks_login(), NO_ETCD_USER),
            (format.is_some(), format.as_deref().unwrap_or_default()),
            (self.gateway.catalog.owners.isolation.is_active(), ISOLATED),
            (has_no_tokens && !self.gateway.is_open(), NO_LOGINS),
            (is_exposed, TOKENS_EXPOSED),
        ];
        let replica = store.engine.replica();
        let configs = replica.map_or(0, |keyspace| count(&keyspace, CONFIGS.as_bytes()));
        FrontendStatus {
            problem: problems
                .into_iter()
                .find_map(|(applies, text)| applies.then(|| text.to_owned())),
            ..FrontendStatus::new(&self.server, self.ports, [("configs", configs as u64)])
        }
    }

    fn server(&self) -> &Server {
        &self.server
    }

    fn space(&self, _: &SpaceRequest<'_>) -> Option<Box<dyn Space + '_>> {
        Some(Box::new(Configs))
    }

    fn titles(&self) -> Vec<(String, String)> {
        let Some(replica) = self.gateway.catalog.store.engine.replica() else {
            return Vec::new();
        };
        let mut titles = Vec::new();
        scan(&replica, NAMESPACES.as_bytes(), |record| {
            let id = String::from_utf8_lossy(&record.key()[NAMESPACES.len()..]);
            let texts = serde_json::from_slice::<[String; 2]>(record.fields().value);
            let [title, _description] = texts.unwrap_or_default();
            titles.push((format!("{id}/"), title));
        });
        titles
    }

    fn listeners(&self, name: &[u8], limit: usize) -> Vec<(IpAddr, String)> {
        match ConfigName::parse(name) {
            Some((name, _)) => self.gateway.listeners.of(&name, limit),
            None => Vec::new(),
        }
    }

    fn log_in(&self, secret: &str) -> Option<Box<dyn DeveloperLogin>> {
        let login = PasswordLogin::find(&self.gateway.catalog.store, secret)?;
        Some(Box::new(login))
    }
}
