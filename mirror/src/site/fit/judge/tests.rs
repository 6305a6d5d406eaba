//! What is said of members, and what keeps them from being the home.

use super::*;
use crate::status::{VerifySummary, VerifyVerdict};

const GIB: u64 = 1 << 30;

fn member(version: &str, (size, in_use): (u64, u64), quota: Option<u64>) -> MemberHealth {
    MemberHealth {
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
    let local = [
        Ok(member("3.6.16", (GIB, GIB), Some(2 * GIB))),
        Ok(member("3.10.0", (GIB, GIB), None)),
    ];
    let home = member("3.6.2", (GIB, GIB), Some(2 * GIB));
    let all = "2 of 2 members of eu's etcd answer, version 3.6.16 or later";
    let message = lines("eu", &local, Some(&home));
    assert_eq!(message, [format!("{all}; the home's is 3.6.2")]);
    assert_eq!(lines("eu", &local, None), [all]);
}

#[test]
fn what_is_silent_older_nearly_full_or_too_small_is_said() {
    let mut ill = member("3.5.9", (17 * GIB / 10, GIB), Some(2 * GIB));
    ill.errors.push("NOSPACE".to_owned());
    let local = [Ok(ill), Err("no answer in time".to_owned())];
    let home = member("3.6.16", (3 * GIB, GIB), Some(8 * GIB));
    let message = lines("eu", &local, Some(&home));
    assert!(has(&message, "1 of 2 members"), "{message:?}");
    assert!(has(&message, "no answer in time"), "{message:?}");
    assert!(has(&message, "older than the home's"), "{message:?}");
    assert!(
        has(&message, "1740 MiB of a quota of 2048 MiB, 1024 MiB"),
        "{message:?}"
    );
    assert!(has(&message, "NOSPACE"), "{message:?}");
    let home = member("3.5.0", (3 * GIB, 3 * GIB), None);
    let message = lines("eu", &local, Some(&home));
    assert!(!has(&message, "older"), "{message:?}");
    assert!(
        has(&message, "has 3072 MiB in use, more than the quota"),
        "{message:?}"
    );
    assert!(!has(
        &lines("eu", &[Err("gone".to_owned())], None),
        "members of"
    ));
}

const NOW: u64 = 100 * DAY;

fn verified(days_ago: u64, differences: u64) -> VerifySummary {
    VerifySummary {
        at_unix: NOW - days_ago * DAY,
        revision: 42,
        differences,
        verdict: VerifyVerdict::default(),
        result: String::new(),
    }
}

/// What is said of a site with one member like this, beside a home of 3.6 with 1 GiB.
fn of(member: MemberHealth, verified: Option<VerifySummary>) -> (Vec<String>, Option<String>) {
    let message = Fitness {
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
        message: Some(&message),
        home: &home,
        home_auth: Some(true),
        now: NOW,
    });
    let flags = lines.iter().filter(|line| line.contains("flags"));
    assert_eq!(flags.count(), 1, "{lines:?}");
    (
        lines,
        refused.map(|refused| format!("{}; {}", refused.reason, refused.fix)),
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
    let by_hash = VerifySummary {
        verdict: VerifyVerdict::Different,
        ..verified(1, 0)
    };
    let differs = refused(fit(), Some(by_hash));
    assert!(differs.contains("etcd's own hash of eu"), "{differs}");
}

#[test]
fn a_proof_that_is_old_or_missing_is_only_said() {
    let fit = || member("3.6.0", (GIB, GIB), None);
    let (message, refused) = of(fit(), None);
    assert!(refused.is_none() && has(&message, "never been verified"));
    let (message, refused) = of(fit(), Some(verified(30, 0)));
    assert!(refused.is_none() && has(&message, "30 days ago; that is long ago"));
    let (message, _) = of(fit(), Some(verified(2, 0)));
    assert!(has(&message, "2 days ago") && !has(&message, "long ago"));
    let nothing = VerifySummary {
        revision: 0,
        result: "no answer".to_owned(),
        ..verified(0, 0)
    };
    let (message, refused) = of(fit(), Some(nothing));
    assert!(refused.is_none() && has(&message, "came to nothing (no answer)"));
    let (message, refused) = candidate(&Candidate {
        region: "eu",
        message: None,
        home: &[],
        home_auth: Some(true),
        now: NOW,
    });
    assert!(refused.is_none() && has(&message, "has not reported its etcd"));
}

#[test]
fn a_home_with_authentication_moves_to_no_site_without() {
    let refused = |there, home_auth| {
        let message = Fitness {
            members: vec![Ok(member("3.6.0", (GIB, GIB), None))],
            verified: None,
            auth: there,
            ..Fitness::default()
        };
        let candidate = candidate(&Candidate {
            region: "eu",
            message: Some(&message),
            home: &[],
            home_auth,
            now: NOW,
        });
        candidate.1.map(|refused| refused.reason)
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
    assert!(auth_warning("eu", Some(false), None).is_some());
    assert_eq!(auth_warning("eu", Some(false), Some(false)), None);
}
