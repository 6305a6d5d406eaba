//! Goal: a person sees from the page what the mirror does and what is to be done.

use meridian_mirror::status::VerifyVerdict;

use super::*;

fn status() -> MirrorStatus {
    MirrorStatus {
        name: "us-to-ap".to_owned(),
        mode: Mode::Parity,
        state: State::Following,
        reason: String::new(),
        home_revision: 1200,
        mirrored_revision: 1200,
        standby_revision: 1200,
        lag_revisions: 0,
        lag_seconds: Some(0.0),
        rate: 310.4,
        eta_seconds: Some(0.0),
        leases_held: 3,
        refused: 2,
        in_rows: 0,
        last_verify: None,
        hold: CompactionStatus {
            home_compacted: 900,
            standby_compacted: 900,
            warning: None,
        },
    }
}

#[test]
fn a_mirror_that_follows_has_no_lag() {
    let wanted = "\
mirror       us-to-ap, parity
state        following
home         revision 1200
standby      revision 1200, has the home's 1200
lag          none, 310 revisions/s
leases       3 held
verified     never since the start: meridian mirror verify
compacted    home to revision 900, standby to 900";
    assert_eq!(render(&status(), 0), wanted);
    let document = serde_json::to_string(&status()).unwrap();
    assert_eq!(of(&document).unwrap(), wanted);
}

#[test]
fn what_is_wrong_is_plain() {
    let status = MirrorStatus {
        state: State::Diverged,
        reason: "revision 1101 is not ours".to_owned(),
        mirrored_revision: 1100,
        standby_revision: 1105,
        lag_revisions: 100,
        lag_seconds: Some(12.34),
        rate: 0.0,
        eta_seconds: None,
        last_verify: Some(VerifySummary {
            at_unix: 1000,
            revision: 1100,
            differences: 0,
            verdict: VerifyVerdict::Equal,
            result: "equal: 7 keys at revision 1100".to_owned(),
        }),
        hold: CompactionStatus {
            warning: Some("the next compaction may pass it".to_owned()),
            ..CompactionStatus::default()
        },
        ..status()
    };
    let page = render(&status, 1090);
    for line in [
        "state        DIVERGED: revision 1101 is not ours",
        "standby      revision 1105, has the home's 1100",
        "lag          100 revisions, 12.3 s; 0 revisions/s, not catching up",
        "verified     equal: 7 keys at revision 1100 (1m 30s ago)",
        "WARNING      the next compaction may pass it",
    ] {
        assert!(page.lines().any(|seen| seen == line), "{line}\nin\n{page}");
    }
}

#[test]
fn catching_up_has_an_end() {
    let status = MirrorStatus {
        lag_revisions: 100,
        lag_seconds: Some(0.25),
        eta_seconds: Some(60.2),
        in_rows: 700,
        ..status()
    };
    let page = render(&status, 0);
    for wanted in [
        "lag          100 revisions, 0.2 s; 310 revisions/s, caught up in 1m 1s",
        "peer ports   took 700 revisions in rows",
    ] {
        assert!(page.contains(wanted), "{wanted}\nin\n{page}");
    }
}

#[test]
fn a_lag_from_before_the_start_has_no_time() {
    let status = MirrorStatus {
        lag_revisions: 100,
        lag_seconds: None,
        ..status()
    };
    let page = render(&status, 0);
    assert!(
        page.contains("100 revisions, since before the mirror's start;"),
        "{page}"
    );
}
