//! A home of a gibibyte: memory, and the rate.

use std::{fs::File, io::Write, path::Path, process::Stdio, time::Instant};

use super::*;

/// Puts so many values of a mebibyte.
pub(super) fn fill(home: &Running, dir: &Path, values: usize) {
    let path = dir.join("value");
    let mut seed = 1_u64;
    for i in 0..values {
        let mut value = Vec::with_capacity(1 << 20);
        while value.len() < 1 << 20 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            value.extend_from_slice(&seed.to_le_bytes());
        }
        File::create(&path).unwrap().write_all(&value).unwrap();
        let input = Stdio::from(File::open(&path).unwrap());
        home.ctl_in(&["put", &format!("/large/{i:05}")], input);
    }
}

/// The most memory that this process has had, in bytes.
fn peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:"));
    let words: Vec<&str> = line.unwrap().split_whitespace().collect();
    words[1].parse::<u64>().unwrap() << 10
}

/// Takes minutes; `cargo test -p meridian-mirror --test bootstrap -- --ignored a_gibibyte`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes and 4 GiB of disk"]
async fn a_gibibyte_is_fetched_in_little_memory() {
    let release = releases().pop().unwrap();
    let place = std::env::var("BOOTSTRAP_LARGE_DIR").unwrap_or_else(|_| "/var/tmp".to_owned());
    let dir = tempfile::tempdir_in(place).unwrap();
    let home = Running::home(&release, dir.path());
    let calls = Calls::to(&home.urls).await;
    fill(&home, dir.path(), 1024);
    let at = calls.cluster.get(b"x").await.unwrap().0.revision;
    let members = members(1);
    let mut wanted = wanted(dir.path(), &release, &members);
    let here = wanted.local.take();
    let began = Instant::now();
    let done = bootstrap(wanted.clone(), &calls.cluster).await.unwrap();
    let (took, size) = (began.elapsed(), done.ready.size);
    let rate = size as f64 / took.as_secs_f64() / 1e6;
    eprintln!("fetched {size} bytes, held and hashed, in {took:?}: {rate:.0} MB/s");
    wanted.local = here;
    let began = Instant::now();
    bootstrap(wanted, &calls.cluster).await.unwrap();
    eprintln!(
        "restored in {:?}; peak {} MiB",
        began.elapsed(),
        peak_bytes() >> 20
    );
    assert!(peak_bytes() < 256 << 20);
    let standby = start(&release, dir.path(), &members);
    let standby_calls = Calls::to(&standby.urls).await;
    is_whole(&calls, &standby_calls, &[], at).await;
    standby_calls.stop().await;
    calls.stop().await;
}
