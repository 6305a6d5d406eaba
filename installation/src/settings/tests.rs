//! Changes and merges settings, and checks who gets which.

use super::*;
use crate::record::tests::machine;

fn record() -> Record {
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
fn edit(
    settings: &mut SharedSettings,
    caller: usize,
    words: &str,
    now: i64,
) -> Result<Vec<Difference>> {
    let mut edit = Edit::default();
    for word in words.split(' ') {
        match word.split_once('=') {
            Some((name, text)) => drop(edit.set.insert(name.to_owned(), text.into())),
            None => edit.unset.push(word.to_owned()),
        }
    }
    let record = record();
    settings.edit(&edit, &record.machines[caller], &record, false, now)
}

#[test]
fn copies_converge_and_a_change_wins_over_all_that_its_hub_has_seen() {
    for seed in 0..50 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut copies = vec![SharedSettings::default(); 3];
        for step in 0..30 {
            let other = copies[rng.usize(..3)].clone();
            let copy = &mut copies[rng.usize(..3)];
            copy.merge(&other, 0);
            let name = format!("quotas.q{}.prefix", rng.u8(..3));
            let value = rng.bool().then(|| step.to_string());
            let word = value
                .as_ref()
                .map_or(name.clone(), |value| format!("{name}={value}"));
            let wrong_clock = rng.i64(0..100);
            edit(copy, 0, &word, wrong_clock).unwrap();
            copy.merge(&other, 0);
            assert_eq!(copy.displayed().get(&name), value.as_ref(), "seed {seed}");
        }
        for other in copies.clone() {
            copies.iter_mut().for_each(|copy| copy.merge(&other, 0));
        }
        assert!(copies.iter().all(|copy| *copy == copies[0]), "seed {seed}");
    }
}

#[test]
fn secrets_reach_only_the_machines_that_use_them() {
    let mut all = SharedSettings::default();
    all.create_secrets(&Values::new(), 1).unwrap();
    let words = "eu/gateway.consul.tokens=top-secret home.password_file=top-secret log.level=warn";
    let differences = edit(&mut all, 0, words, 1).unwrap();
    assert!(!format!("{differences:?} {:?}", all.displayed()).contains("secret"));
    let expected = [
        "log.level",
        "eu/gateway.consul.tokens log.level secret.frontend",
        "log.level",
    ];
    for (machine, names) in record().machines[1..].iter().zip(expected) {
        let visible = all.visible_to(machine);
        assert_eq!(visible.digest_for(machine), all.digest_for(machine));
        assert_eq!(Vec::from_iter(visible.0.into_keys()).join(" "), names);
    }
    edit(&mut all, 0, "eu/gateway.consul.user=own", 2).unwrap();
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
        edit(&mut all, 0, words, 1).unwrap();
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
    edit(&mut all, 0, "us/log.level=debug audit.file=audit", 1).unwrap();
    edit(&mut all, 0, "", 1).unwrap();
    assert_eq!(all.values_for(hub), before);
}

#[test]
fn refused_edit_changes_nothing() {
    let mut all = SharedSettings::default();
    edit(&mut all, 0, "audit.file=audit", 1).unwrap();
    let before = all.clone();
    for (caller, words) in [
        (0, "secret.hub=mine"),
        (0, "secret"),
        (0, "move.on_standby_loss=wait"),
        (0, "eu/move.durability=home"),
        (0, "mars/log.level=warn"),
        (1, "archive.url=s3://thief"),
        (1, "audit.file=audit"),
        (3, "audit"),
        (3, ""),
    ] {
        assert!(
            edit(&mut all, caller, &format!("quotas.a.prefix=a {words}"), 2).is_err(),
            "{words}"
        );
        assert!(all == before, "{words}");
    }
    edit(&mut all, 3, "quotas.a.prefix=a", 2).unwrap();
}

#[test]
fn only_a_hub_can_retry_an_unset() {
    let mut all = SharedSettings::default();
    edit(&mut all, 0, "audit.file=audit", 1).unwrap();
    edit(&mut all, 0, "audit", 1).unwrap();
    let record = record();
    let hub = &record.machines[0];
    let again = Edit {
        unset: vec!["audit".to_owned()],
        ..Edit::default()
    };
    for caller in &record.machines {
        let before = all.restart_digest_for(hub);
        all.edit(&again, caller, &record, true, 1).unwrap();
        assert_eq!(all.restart_digest_for(hub) != before, caller == hub);
    }
}
