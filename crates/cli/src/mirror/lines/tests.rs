//! Goal: what a node says is what the command understands.

use super::*;

#[test]
fn progress_comes_out_as_it_went_in() {
    for progress in [
        Progress::Begun {
            home: Revision::new(9),
            standby: Revision::new(8),
            keys: Some(7),
        },
        Progress::Compared {
            keys: 3,
            differences: 1,
        },
        Progress::BeginsAgain {
            place: Side::Standby,
            revision: Revision::new(8),
        },
        Progress::Hash("compacting".to_owned()),
    ] {
        let text = Line::from(progress.clone()).text();
        assert_eq!(text.matches('\n').count(), 1, "{text}");
        let line: Line = serde_json::from_str(&text).unwrap();
        assert_eq!(line.progress(), Some(progress), "{text}");
    }
}

#[test]
fn a_failure_names_its_cause() {
    let error = VerifyError::StandbyBehind {
        standby: Revision::new(5),
        wanted: Revision::new(7),
        waited_s: 60,
    };
    let line = Line::ended(&Err(error));
    assert_eq!(line.progress(), None);
    assert!(
        line.text().contains("stayed at revision 5 for 60 s"),
        "{line:?}"
    );
}
