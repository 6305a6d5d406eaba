//! What is kept is read again, and what cannot be read stops the site.

use tempfile::TempDir;

use meridian_keyspace::Revision;

use super::*;

fn record(epoch: u64) -> Topology {
    Topology {
        epoch,
        ..Topology::first("us", Revision::new(1), 7, BTreeMap::new())
    }
}

#[tokio::test]
async fn saved_epoch_survives_a_restart_and_never_decreases() {
    let dir = TempDir::new().unwrap();
    let state = StateFile::open(&dir.path().join("deep/er")).unwrap();
    assert_eq!(state.epoch(), 0);
    state.save_record(record(4)).await.unwrap();
    state.save_record(record(3)).await.unwrap();
    let unheld = BTreeMap::from([(LeaseId::new(-7), 3600)]);
    state.save_unheld(unheld.clone()).await.unwrap();
    let again = StateFile::open(&dir.path().join("deep/er")).unwrap();
    assert_eq!((again.epoch(), again.unheld()), (4, unheld));
    assert_eq!(again.record(), Some(record(4)));
    // A write that was cut off is nothing.
    fs::write(dir.path().join("deep/er").join(NEW), b"{").unwrap();
    let again = StateFile::open(&dir.path().join("deep/er")).unwrap();
    assert_eq!(again.epoch(), 4);
    again.save_record(record(5)).await.unwrap();
    assert!(!dir.path().join("deep/er").join(NEW).exists());
}

#[test]
fn unreadable_file_is_an_error() {
    let dir = TempDir::new().unwrap();
    for bytes in [
        b"".as_slice(),
        b"{",
        b"null",
        b"{\"v\":2,\"epoch\":1}",
        b"{\"v\":1}",
        b"{\"v\":1,\"epoch\":-1}",
        b"{\"v\":1,\"epoch\":1,\"other\":1}",
    ] {
        fs::write(dir.path().join(FILE), bytes).unwrap();
        let opened = StateFile::open(dir.path());
        let error = opened.unwrap_err();
        assert!(matches!(error, StateError::Unreadable { .. }), "{error}");
        assert!(error.to_string().contains("site.json"), "{error}");
    }
    fs::remove_file(dir.path().join(FILE)).unwrap();
    fs::create_dir(dir.path().join(FILE)).unwrap();
    assert!(matches!(
        StateFile::open(dir.path()),
        Err(StateError::Io { .. })
    ));
}

#[tokio::test]
async fn a_hand_over_survives_a_restart() {
    let dir = TempDir::new().unwrap();
    let state = StateFile::open(dir.path()).unwrap();
    let (to, id) = ("eu".to_owned(), "1".to_owned());
    let handed = record(1).with_phase(Phase::Handed { to, id });
    for seen in [record(1), handed.clone(), record(1)] {
        state.save_record(seen).await.unwrap();
    }
    assert_eq!(StateFile::open(dir.path()).unwrap().record(), Some(handed));
}
