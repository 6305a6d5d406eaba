//! Tests the shared settings: edits, merges between hubs, and which machine receives which setting.

use std::sync::Arc;

use meridian_conf::{
    Login, Port, ProtocolSettings, ProtocolTable, Secret,
    values::{list, secret},
};

use super::*;
use crate::record::tests::machine;

meridian_conf::tables! {
    struct Other {
        /// Listen address.
        port: Port = port("listen", "127.0.0.1:1"),
        /// The clients' secrets.
        tokens: Vec<Secret> = or_empty(list(secret())),
        /// A secret that also protects the stored data.
        seal: Vec<Secret> = or_empty(list(secret())),
        /// The etcd user.
        login: Option<Login> = all_or_none(Login::read),
    }
}

impl ProtocolSettings for Other {
    fn port(&self) -> &Port {
        &self.port
    }
}

/// Adds `[gateway.other]` to the settings.
pub(crate) fn register_protocol() {
    static TABLE: ProtocolTable = ProtocolTable {
        protections: &["seal", "tokens"],
        data_protections: &["seal"],
        ..ProtocolTable::new("gateway.other", "", "other/", |section| {
            Some(Arc::new(Other::read(section)?))
        })
    };
    meridian_conf::register_protocols([&TABLE]);
}

fn record() -> Record {
    register_protocol();
    Record {
        machines: vec![
            machine("us", "hub", Role::Site),
            machine("us", "gateway", Role::Gateway),
            machine("eu", "gateway", Role::Gateway),
            machine("eu", "witness", Role::Witness),
        ],
        archive: Some("file:///archive".to_owned()),
        ..Record::default()
    }
}

/// Each word is `NAME=VALUE`, or a name to unset.
fn edit(settings: &mut SharedSettings, words: &str, now: i64) -> Result<Vec<Difference>> {
    let mut edit = Edit::default();
    for word in words.split(' ') {
        match word.split_once('=') {
            Some((name, "true")) => drop(edit.set.insert(name.to_owned(), true.into())),
            Some((name, text)) => drop(edit.set.insert(name.to_owned(), text.into())),
            None => edit.unset.push(word.to_owned()),
        }
    }
    let record = record();
    settings.edit(&edit, &record, false, now)
}

#[test]
fn copies_converge_and_a_change_wins_over_all_that_its_hub_has_seen() {
    for seed in 0..50 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut copies = vec![SharedSettings::default(); 3];
        for step in 0..30 {
            let theirs = copies[rng.usize(..3)].clone();
            let copy = &mut copies[rng.usize(..3)];
            copy.merge(&theirs, 0);
            let name = format!("quotas.q{}.prefix", rng.u8(..3));
            let value = if rng.bool() {
                Some(step.to_string())
            } else {
                None
            };
            let word = value
                .as_ref()
                .map_or(name.clone(), |value| format!("{name}={value}"));
            let wrong_clock = rng.i64(0..100);
            edit(copy, &word, wrong_clock).unwrap();
            copy.merge(&theirs, 0);
            assert_eq!(copy.displayed().get(&name), value.as_ref(), "seed {seed}");
        }
        for theirs in copies.clone() {
            copies.iter_mut().for_each(|copy| copy.merge(&theirs, 0));
        }
        assert!(copies.iter().all(|copy| *copy == copies[0]), "seed {seed}");
    }
}

#[test]
fn secrets_reach_only_the_machines_that_use_them() {
    let mut all = SharedSettings::default();
    all.create_secrets(&Values::new(), 1).unwrap();
    let words = "eu/gateway.other.tokens=top-secret home.password_file=top-secret log.level=warn";
    let differences = edit(&mut all, words, 1).unwrap();
    assert!(!format!("{differences:?} {:?}", all.displayed()).contains("secret"));
    let expected = [
        "log.level",
        "eu/gateway.other.tokens log.level secret.frontend",
        "log.level",
    ];
    for (machine, names) in record().machines[1..].iter().zip(expected) {
        let visible = all.visible_to(machine);
        assert_eq!(visible.digest_for(machine), all.digest_for(machine));
        assert_eq!(visible.0.into_keys().collect::<Vec<_>>().join(" "), names);
    }
    edit(&mut all, "eu/gateway.other.user=own", 2).unwrap();
    assert!(
        !all.values_for(&record().machines[2])
            .contains_key(FRONTEND_PASSWORD)
    );
}

#[test]
fn region_overrides_the_installation_until_it_is_unset() {
    let mut all = SharedSettings::default();
    for (words, level) in [
        ("eu/log.level=debug log.level=warn", "debug"),
        ("eu/log", "warn"),
    ] {
        edit(&mut all, words, 1).unwrap();
        assert_eq!(
            all.values_for(&record().machines[2])["log.level"],
            level.into()
        );
    }
}

#[test]
fn replacing_everything_keeps_secrets_and_the_options_of_init() {
    let mut all = SharedSettings::of_init(&record(), None);
    all.create_secrets(&Values::new(), 1).unwrap();
    let hub = &record().machines[0];
    let before = all.values_for(hub);
    edit(&mut all, "us/log.level=debug quotas.a.prefix=a", 1).unwrap();
    edit(&mut all, "", 1).unwrap();
    assert_eq!(all.values_for(hub), before);
}

#[test]
fn protection_ends_only_by_its_name() {
    for protection in [
        "archive.retention=365days",
        "archive.url=file:///other",
        "archive.key_file=key",
        "arbiter.url=s3://bucket",
        "audit.file=audit",
        "eu/audit.file=audit",
        "move.lockout=true",
        "gateway.acl.default_policy=deny",
        "gateway.auth.max_age=1s",
        "gateway.etcd.tls.client_crl=list",
        "gateway.etcd.tls.client_auth=required",
        "gateway.other.listen=:1",
        "gateway.other.tls.client_ca=ca",
        "gateway.other.user=restricted",
        "eu/gateway.other.tokens=top-secret",
    ] {
        let name = protection.split_once('=').unwrap().0;
        let rest = "gateway.other.allowed_origins=*";
        let mut all = SharedSettings::of_init(&record(), None);
        edit(&mut all, &format!("{protection} {rest}"), 1).unwrap();
        let before = all.clone();

        // The empty word replaces all settings.
        let replaced = edit(&mut all, &format!(" {rest}"), 2);
        let omission = Edit {
            omitted: vec![name.to_owned()],
            ..Edit::default()
        };
        for refused in [replaced, all.edit(&omission, &record(), false, 2)] {
            let error = refused.unwrap_err().to_string();
            assert!(error.contains(&format!("unset = [{name:?}]")), "{error}");
            assert!(!error.contains("top-secret"), "{error}");
        }
        assert!(all == before, "{name}");

        let named = format!(" {rest} {name}");
        assert_eq!(edit(&mut all, &named, 3).unwrap().len(), 1, "{name}");
        assert_eq!(edit(&mut all, &named, 4).unwrap(), [], "{name}");
    }
}

#[test]
fn closing_a_port_does_not_end_the_protection_of_its_data() {
    let mut all = SharedSettings::default();
    let words = "gateway.other.listen=:1 gateway.other.seal=top-secret";
    edit(&mut all, words, 1).unwrap();
    let error = edit(&mut all, "", 2).unwrap_err().to_string();
    assert!(error.contains(r#"["gateway.other.seal"]"#), "{error}");
    assert_eq!(edit(&mut all, " gateway.other.seal", 3).unwrap().len(), 2);
}

#[test]
fn waiting_for_a_standby_is_a_protection() {
    register_protocol();
    assert!(Setting::protects("move.on_standby_loss", &"wait".into()));
    assert!(!Setting::protects(
        "move.on_standby_loss",
        &"continue".into()
    ));
}

#[test]
fn omission_that_weakens_nothing_needs_no_name() {
    for (before, after) in [
        ("archive.retention=7days", ""),
        ("move.durability=home", ""),
        ("gateway.etcd.allow_plaintext=true", ""),
        ("eu/audit.file=audit", " audit.file=audit"),
        (
            "gateway.other.listen=:1 gateway.other.tokens=top-secret",
            "",
        ),
        ("eu/gateway.other.listen=:1", " us/gateway.other.listen=:1"),
    ] {
        let mut all = SharedSettings::default();
        edit(&mut all, before, 1).unwrap();
        edit(&mut all, after, 2).unwrap();
        let (name, _) = before.split_once('=').unwrap();
        assert!(!all.displayed().contains_key(name), "{name}");
    }
}

#[test]
fn refused_edit_changes_nothing() {
    let mut all = SharedSettings::default();
    edit(&mut all, "audit.file=audit", 1).unwrap();
    let before = all.clone();
    for words in [
        "secret.hub=mine",
        "secret",
        "move.on_standby_loss=wait",
        "eu/move.durability=home",
        "mars/log.level=warn",
    ] {
        assert!(
            edit(&mut all, &format!("quotas.a.prefix=a {words}"), 2).is_err(),
            "{words}"
        );
        assert!(all == before, "{words}");
    }
}

#[test]
fn unset_can_be_retried() {
    let mut all = SharedSettings::default();
    edit(&mut all, "audit.file=audit", 1).unwrap();
    edit(&mut all, "audit", 1).unwrap();
    let record = record();
    let again = Edit {
        unset: vec!["audit".to_owned()],
        ..Edit::default()
    };
    let before = all.restart_digest_for(&record.machines[0]);
    all.edit(&again, &record, true, 1).unwrap();
    assert_ne!(all.restart_digest_for(&record.machines[0]), before);
}

#[test]
fn restricted_gateway_gets_no_secret() {
    register_protocol();
    let mut all = SharedSettings::default();
    all.create_secrets(&Values::new(), 1).unwrap();
    let is_secret = |setting: &Setting| matches!(setting.kind, Kind::File | Kind::Secret);
    for (key, setting) in Setting::all().filter(|(_, setting)| is_secret(setting)) {
        if setting.scope == Scope::Region || setting.scope == Scope::Installation {
            all.set_option(key, "secret");
        }
    }
    let mut tenant = machine("eu", "tenant", Role::Gateway);
    tenant.grant.prefixes.push("tenant/".to_owned());
    assert_eq!(
        all.values_for(&tenant).into_keys().collect::<Vec<_>>(),
        [
            "gateway.etcd.tls.client_ca",
            "gateway.etcd.tls.client_crl",
            "tracing.tls.ca"
        ]
    );
}

#[test]
fn secrets_that_two_hubs_have_created_at_once_all_stay() {
    let mut first = SharedSettings::default();
    first.create_secrets(&Values::new(), 1).unwrap();
    let hub = &record().machines[0];
    let keys = |all: &SharedSettings| {
        all.values_for(hub)[ARCHIVE_KEY]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let stolen = keys(&first);
    let wanted = crate::record::Rotations {
        archive_key: 5,
        ..Default::default()
    };
    let mut second = first.clone();
    first.rotate(wanted, 6).unwrap();
    second.rotate(wanted, 6).unwrap();
    assert_eq!(keys(&second.without_secrets_after(4)), stolen);
    first.merge(&second, 6);
    second.merge(&first, 6);
    assert!(first == second && !first.lacks_secrets(wanted));
    assert_eq!(keys(&first).lines().position(|key| key == stolen), Some(2));
}

#[test]
fn operators_archive_key_counts_as_exposed_until_it_is_replaced() {
    let mut all = SharedSettings::of_init(&record(), None);
    edit(&mut all, "archive.key_file=known", 1).unwrap();
    let wanted = crate::record::Rotations {
        archive_key: 5,
        ..Default::default()
    };
    all.rotate(wanted, 6).unwrap();
    for (words, is_exposed) in [
        ("archive.url=file:///other", true),
        ("archive.key_file=new", false),
        ("archive.key_file=known", true),
        ("archive.key_file", false),
    ] {
        edit(&mut all, words, 7).unwrap();
        assert_eq!(all.uses_exposed_archive_key(), is_exposed, "{words}");
    }
}
