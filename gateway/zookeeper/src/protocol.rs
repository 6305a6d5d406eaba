//! What this protocol supplies to a node and to the binary.

use std::sync::Arc;

use anyhow::Result;
use meridian_conf::{Conf, Login, ProtocolTable};
use meridian_engine::{Engine, quota::Content};
use meridian_frontend::{
    DeletedRules, Opened, Protocol,
    command::Command,
    example::{Example, ExampleFlag, ExamplePort},
    login::{default_frontend_login, operators_login},
    port, scope_problem,
};
use meridian_history::{Claim, protocol::Presentation};
use meridian_keyspace::{KeyRange, KeyScope, Record, Revision, SharedKeyspace};
use meridian_runtime::{telemetry::Metric, tls};

use crate::{
    access,
    frontend::Config,
    import,
    metrics::METRICS,
    quota,
    sasl::Sasl,
    server::serve,
    settings::{PREFIX, Settings, TABLE},
    state::State,
};

/// ZooKeeper's client protocol.
pub struct ZooKeeper;

impl Protocol for ZooKeeper {
    fn name(&self) -> &'static str {
        "ZooKeeper"
    }

    fn table(&self) -> Option<&'static ProtocolTable> {
        Some(&TABLE)
    }

    fn open(&self, conf: &Conf) -> Result<Option<Opened>> {
        let Some(settings) = conf.protocol::<Settings>() else {
            return Ok(None);
        };
        let main = port::open(&settings.port, tls::Protocol::Raw)?;
        let bind = |address| port::bind("gateway.zookeeper.http", address);
        let http = settings.http.map(bind).transpose()?;
        let config = Config {
            tls: main.tls,
            http_tls: port::tls(settings.port.tls.as_ref(), tls::Protocol::Http1)?,
            browsers: main.browsers,
            sasl: settings.sasl.clone().map(Sasl::new).transpose()?,
            settings: settings.clone(),
        };
        let state = State::new(&settings.prefix);
        Ok(Some(Opened {
            derived: Some(state.clone()),
            login: login(conf, settings),
            ..Opened::new(move |shared| Ok(serve(config, main.listener, http, state, shared)?))
        }))
    }

    fn check(&self, conf: &Conf, scope: &KeyScope) -> Vec<String> {
        let Some(settings) = conf.protocol::<Settings>() else {
            return Vec::new();
        };
        let is_node_user = operators_login(conf)
            .is_some_and(|node| login(conf, settings).is_none_or(|own| own.user == node.user));
        let sasl = settings.sasl.clone().and_then(|sasl| Sasl::new(sasl).err());
        let problems = [
            sasl.map(|error| format!("gateway.zookeeper.sasl: {error}")),
            is_node_user.then(|| "gateway.zookeeper.user: ZooKeeper clients must not act as home.user; set a separate etcd user".to_owned()),
            scope_problem(scope, TABLE.path, [settings.prefix.as_bytes(), meridian_revlog::topology::KEY]),
        ];
        problems.into_iter().flatten().collect()
    }

    fn metrics(&self) -> &'static [Metric] {
        METRICS
    }

    fn quota_ranges(&self, conf: &Conf, name: &str) -> Vec<(KeyRange, Content)> {
        let prefix = conf
            .protocol::<Settings>()
            .map_or(PREFIX, |settings| &settings.prefix);
        quota::ranges(prefix, &format!("/{name}"))
    }

    fn presentation(&self) -> Presentation {
        Presentation {
            label: "ZooKeeper nodes",
            help: "Use ZooKeeper's paths. A prefix is a node and its descendants",
            root: "/",
            has_datacenters: false,
            has_shared_locks: true,
            creation_note: Some("Every client may read and change the new node."),
            ..Presentation::default()
        }
    }

    /// The replica also shows the trees that only other nodes serve.
    fn claim(&self, conf: &Conf, engine: &Engine, key: &[u8]) -> Option<Claim> {
        let is_own = conf
            .protocol::<Settings>()
            .is_some_and(|settings| key.starts_with(settings.prefix.as_bytes()));
        let has = |prefix: &[u8], name: &[u8]| {
            let key = [prefix, name].concat();
            engine
                .replica()
                .is_some_and(|keys| keys.read(|keys| keys.get(&key).is_some()))
        };
        // The prefix of a tree has at most 64 bytes, and ends with a slash.
        let mut ends = (0..key.len().min(64)).filter(|end| key[*end] == b'/');
        let is_other =
            ends.any(|end| has(&key[..=end], b"checkpoint") && has(&key[..=end], b"nodes"));
        let reason = "belongs to the ZooKeeper tree; use --zookeeper";
        if is_own || is_other {
            Some(Claim::Protected(reason))
        } else {
            None
        }
    }

    fn has_protected_data(&self, conf: &Conf, keys: &Arc<SharedKeyspace>) -> bool {
        let settings = conf.protocol::<Settings>();
        let sasl = settings.and_then(|settings| settings.sasl.as_ref());
        let prefix = settings.map_or(PREFIX, |settings| &settings.prefix);
        access::is_protected(keys, prefix, sasl.is_some_and(|sasl| sasl.required))
    }

    fn access_prefixes(&self, restored: &[Record]) -> Vec<String> {
        access::trees(restored)
    }

    fn deleted_rules(
        &self,
        restored: (Revision, &[Record]),
        newest: &[Record],
    ) -> Vec<Box<dyn DeletedRules>> {
        let trees = access::trees(restored.1).into_iter();
        let followed = trees.filter_map(|prefix| access::follow_deleted(prefix, restored, newest));
        followed.collect()
    }

    fn keep_access(&self, restored: &mut Vec<Record>, newest: &[Record]) -> bool {
        let mut differs = false;
        for prefix in access::trees(restored) {
            differs |= access::keep_newest(&prefix, restored, newest);
        }
        differs
    }

    fn import(&self) -> Option<Command> {
        Some(import::command())
    }

    fn generate(&self) -> Option<Command> {
        Some(import::digest_command())
    }

    fn example(&self) -> Option<Example> {
        Some(Example {
            ports: &[ExamplePort {
                key: "listen",
                title: "ZooKeeper",
                number: 2181,
            }],
            settings: "commands = ['*']",
            flags: &[ExampleFlag {
                key: "super_digest",
                value_name: "USER:HASH",
                help: "The ZooKeeper superuser, as `meridian generate zookeeper-digest` prints it. Imports need one",
            }],
            ..Example::default()
        })
    }
}

fn login(conf: &Conf, settings: &Settings) -> Option<Login> {
    settings.login.clone().or(default_frontend_login(conf))
}
