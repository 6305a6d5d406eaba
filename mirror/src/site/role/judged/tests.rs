//! What is found is kept once, and a disk that takes nothing is left alone for a while.

use std::cell::Cell;

use tempfile::TempDir;
use tokio::{sync::watch, time::timeout};

use super::*;

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test]
async fn what_is_found_is_kept_once_whatever_numbers_it_names() {
    let dir = TempDir::new().unwrap();
    let state = StateFile::open(dir.path()).unwrap();
    let looks = watch::Sender::new(0);
    let found = || {
        looks.send_modify(|looks| *looks += 1);
        Some(format!("somebody wrote at revision {}", *looks.borrow()))
    };
    let mut seen = looks.subscribe();
    tokio::select! {
        () = keep(&state, found) => {}
        looked = timeout(LIMIT, seen.wait_for(|looks| *looks >= 4)) => { looked.unwrap().unwrap(); }
    }
    let first = "somebody wrote at revision 1";
    assert_eq!(state.mismatch().as_deref(), Some(first));
    let again = StateFile::open(dir.path()).unwrap();
    assert_eq!(again.mismatch().as_deref(), Some(first));
}

#[tokio::test]
async fn a_disk_that_takes_nothing_is_not_tried_ten_times_a_second() {
    let dir = TempDir::new().unwrap();
    let state = StateFile::open(&dir.path().join("gone")).unwrap();
    std::fs::remove_dir(dir.path().join("gone")).unwrap();
    let tries = Cell::new(0);
    let found = || {
        tries.set(tries.get() + 1);
        Some("it is none".to_owned())
    };
    let ended = timeout(Duration::from_secs(1), keep(&state, found)).await;
    assert!(ended.is_err());
    assert!((1..=3).contains(&tries.get()), "{}", tries.get());
}
