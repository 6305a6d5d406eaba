//! Goal: a record is kept whole and read back, and a scratch never takes what is somebody's.
//! The drill itself is tested over real clusters.

use super::*;

fn record() -> Record {
    let step = |name: &str, ms| Step {
        name: name.to_owned(),
        ms,
    };
    let steps = vec![step("restore it", 40), step("promote it", 15)];
    Record::new(
        Revision::new(77),
        4096,
        true,
        3,
        Duration::from_millis(21),
        steps,
    )
}

#[test]
fn a_record_is_read_back_as_it_was_kept() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("drill.json");
    assert_eq!(Record::load(&path).expect("no file"), None);
    for record in [
        record(),
        Record {
            leases: 4,
            ..record()
        },
    ] {
        record.save(&path).expect("it can be written");
        assert_eq!(Record::load(&path).expect("a record"), Some(record.clone()));
    }
    assert_eq!(record().total_ms(), 55);
}

#[test]
fn what_is_no_record_is_named() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("drill.json");
    for text in ["", "{}", "[1]", &"x".repeat(70_000)] {
        std::fs::write(&path, text).expect("it can be written");
        let error = Record::load(&path).expect_err(text).to_string();
        assert!(error.contains("is no record of a drill"), "{error}");
    }
}

#[test]
fn a_directory_that_holds_something_is_no_scratch() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("somebody's");
    std::fs::write(&file, "data").expect("it can be written");
    let refused = Scratch::create(dir.path()).err();
    assert!(
        matches!(refused, Some(DrillError::NotEmpty(_))),
        "{refused:?}"
    );
    assert!(file.exists());
}

#[test]
fn a_scratch_goes_with_its_drill() {
    let dir = tempfile::tempdir().expect("a folder");
    let scratch = dir.path().join("scratch");
    drop(Scratch::create(&scratch).expect("it can be made"));
    assert!(!scratch.exists() && dir.path().exists());
}
