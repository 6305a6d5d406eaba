//! libFuzzer's entry point. `MERIDIAN_FUZZ_TARGET` selects the target.
#![no_main]

use std::sync::LazyLock;

use meridian_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("MERIDIAN_FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.into_iter().find(|target| target.0 == name);
    target.expect("MERIDIAN_FUZZ_TARGET must name a directory in fuzz/corpus")
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET.1(data));
