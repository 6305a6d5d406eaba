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
async fn what_was_kept_is_read_again_and_never_falls() {
    let dir = TempDir::new().unwrap();
    let state = StateFile::open(&dir.path().join("deep/er")).unwrap();
    assert_eq!(state.epoch(), 0);
    state.keep_seen(record(4)).await.unwrap();
    state.keep_seen(record(3)).await.unwrap();
    let unheld = BTreeMap::from([(LeaseId::new(-7), 3600)]);
    state.keep_unheld(unheld.clone()).await.unwrap();
    let again = StateFile::open(&dir.path().join("deep/er")).unwrap();
    assert_eq!((again.epoch(), again.unheld()), (4, unheld));
    assert_eq!(again.record(), Some(record(4)));
    // A write that was cut off is nothing.
    fs::write(dir.path().join("deep/er").join(NEW), b"{").unwrap();
    let again = StateFile::open(&dir.path().join("deep/er")).unwrap();
    assert_eq!(again.epoch(), 4);
    again.keep_seen(record(5)).await.unwrap();
    assert!(!dir.path().join("deep/er").join(NEW).exists());
}

#[test]
fn a_file_that_cannot_be_read_is_no_empty_one() {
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
        let told = opened.unwrap_err();
        assert!(matches!(told, StateError::Unreadable { .. }), "{told}");
        assert!(told.to_string().contains("site.json"), "{told}");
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
    let handed = record(1).at(Phase::Handed { to, id });
    for seen in [record(1), handed.clone(), record(1)] {
        state.keep_seen(seen).await.unwrap();
    }
    assert_eq!(StateFile::open(dir.path()).unwrap().record(), Some(handed));
}
