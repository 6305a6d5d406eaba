//! What is said of members, and what keeps them from being the home.

use super::*;
use crate::status::{VerifySeen, VerifyVerdict};

const GIB: u64 = 1 << 30;

fn member(version: &str, (size, in_use): (u64, u64), quota: Option<u64>) -> MemberFit {
    MemberFit {
        version: version.to_owned(),
        db_bytes: size,
        db_in_use: in_use,
        db_quota: quota,
        errors: Vec::new(),
    }
}

fn has(lines: &[String], what: &str) -> bool {
    lines.iter().any(|line| line.contains(what))
}

#[test]
fn members_that_are_fit_have_one_line() {
    let own = [
        Ok(member("3.6.16", (GIB, GIB), Some(2 * GIB))),
        Ok(member("3.10.0", (GIB, GIB), None)),
    ];
    let home = member("3.6.2", (GIB, GIB), Some(2 * GIB));
    let all = "2 of 2 members of eu's etcd answer, version 3.6.16 or later";
    let told = lines("eu", &own, Some(&home));
    assert_eq!(told, [format!("{all}; the home's is 3.6.2")]);
    assert_eq!(lines("eu", &own, None), [all]);
}

#[test]
fn what_is_silent_older_nearly_full_or_too_small_is_said() {
    let mut ill = member("3.5.9", (17 * GIB / 10, GIB), Some(2 * GIB));
    ill.errors.push("NOSPACE".to_owned());
    let own = [Ok(ill), Err("no answer in time".to_owned())];
    let home = member("3.6.16", (3 * GIB, GIB), Some(8 * GIB));
    let told = lines("eu", &own, Some(&home));
    assert!(has(&told, "1 of 2 members"), "{told:?}");
    assert!(has(&told, "no answer in time"), "{told:?}");
    assert!(has(&told, "older than the home's"), "{told:?}");
    assert!(
        has(&told, "1740 MiB of a quota of 2048 MiB, 1024 MiB"),
        "{told:?}"
    );
    assert!(has(&told, "NOSPACE"), "{told:?}");
    let home = member("3.5.0", (3 * GIB, 3 * GIB), None);
    let told = lines("eu", &own, Some(&home));
    assert!(!has(&told, "older"), "{told:?}");
    assert!(
        has(&told, "has 3072 MiB in use, more than the quota"),
        "{told:?}"
    );
    assert!(!has(
        &lines("eu", &[Err("gone".to_owned())], None),
        "members of"
    ));
}

const NOW: u64 = 100 * DAY;

fn verified(days_ago: u64, differences: u64) -> VerifySeen {
    VerifySeen {
        at_unix: NOW - days_ago * DAY,
        revision: 42,
        differences,
        verdict: VerifyVerdict::default(),
        result: String::new(),
    }
}

/// What is said of a site with one member like this, beside a home of 3.6 with 1 GiB.
fn of(member: MemberFit, verified: Option<VerifySeen>) -> (Vec<String>, Option<String>) {
    let told = Fitness {
        members: vec![Ok(member)],
        verified,
        auth: None,
        ..Fitness::default()
    };
    let home = [
        Ok(self::member("3.6.1", (GIB, GIB), None)),
        Ok(self::member("3.7.0", (GIB, GIB), None)),
    ];
    let (lines, refused) = candidate(&Candidate {
        region: "eu",
        told: Some(&told),
        home: &home,
        home_auth: Some(true),
        now: NOW,
    });
    let flags = lines.iter().filter(|line| line.contains("flags"));
    assert_eq!(flags.count(), 1, "{lines:?}");
    (
        lines,
        refused.map(|refused| format!("{}; {}", refused.why, refused.what_to_do)),
    )
}

#[test]
fn a_site_that_is_older_full_or_found_different_is_refused() {
    let fit = || member("3.6.0", (GIB, GIB), Some(2 * GIB));
    let refused = |member, verified| of(member, verified).1.unwrap_or_default();
    assert_eq!(refused(fit(), Some(verified(1, 0))), "");
    let older = refused(member("3.5.30", (GIB, GIB), None), None);
    assert!(older.contains("upgrade all members of eu"), "{older}");
    let small = refused(member("3.6.0", (GIB / 2, GIB / 2), Some(GIB / 2)), None);
    assert!(small.contains("more than the quota"), "{small}");
    let full = refused(member("3.6.0", (96 * GIB, GIB), Some(100 * GIB)), None);
    assert!(full.contains("--quota-backend-bytes"), "{full}");
    let mut alarmed = member("3.6.0", (GIB, GIB), None);
    alarmed.errors.push("memberID:1 alarm:NOSPACE".to_owned());
    assert!(refused(alarmed, None).contains("no room left"));
    let differs = refused(fit(), Some(verified(1, 3)));
    assert!(differs.contains("3 keys of eu differed"), "{differs}");
    let by_hash = VerifySeen {
        verdict: VerifyVerdict::Different,
        ..verified(1, 0)
    };
    let differs = refused(fit(), Some(by_hash));
    assert!(differs.contains("etcd's own hash of eu"), "{differs}");
}

#[test]
fn a_proof_that_is_old_or_missing_is_only_said() {
    let fit = || member("3.6.0", (GIB, GIB), None);
    let (told, refused) = of(fit(), None);
    assert!(refused.is_none() && has(&told, "never been verified"));
    let (told, refused) = of(fit(), Some(verified(30, 0)));
    assert!(refused.is_none() && has(&told, "30 days ago; that is long ago"));
    let (told, _) = of(fit(), Some(verified(2, 0)));
    assert!(has(&told, "2 days ago") && !has(&told, "long ago"));
    let nothing = VerifySeen {
        revision: 0,
        result: "no answer".to_owned(),
        ..verified(0, 0)
    };
    let (told, refused) = of(fit(), Some(nothing));
    assert!(refused.is_none() && has(&told, "came to nothing (no answer)"));
    let (told, refused) = candidate(&Candidate {
        region: "eu",
        told: None,
        home: &[],
        home_auth: Some(true),
        now: NOW,
    });
    assert!(refused.is_none() && has(&told, "has not reported its etcd"));
}

#[test]
fn a_home_with_authentication_moves_to_no_site_without() {
    let refused = |there, home_auth| {
        let told = Fitness {
            members: vec![Ok(member("3.6.0", (GIB, GIB), None))],
            verified: None,
            auth: there,
            ..Fitness::default()
        };
        let candidate = candidate(&Candidate {
            region: "eu",
            told: Some(&told),
            home: &[],
            home_auth,
            now: NOW,
        });
        candidate.1.map(|refused| refused.why)
    };
    let open = refused(Some(false), Some(true)).unwrap();
    assert!(open.contains("eu's etcd has authentication off"), "{open}");
    for (there, here) in [
        (Some(true), Some(true)),
        (Some(false), Some(false)),
        (Some(true), Some(false)),
        (None, Some(true)),
        (Some(false), None),
    ] {
        assert_eq!(refused(there, here), None);
    }
    // A failover is only told: who is home must not wait for users to be made.
    assert!(unguarded("eu", Some(false), None).is_some());
    assert_eq!(unguarded("eu", Some(false), Some(false)), None);
}
