//! The short fuzzing run of `test-all`: each target gets its corpus and seeded mutations of it.

use std::{
    fs, panic,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use meridian_fuzz::TARGETS;

const MUTATIONS: usize = 500;

/// Also set by panics in a gateway's tasks, which do not reach the caller.
static PANICKED: AtomicBool = AtomicBool::new(false);

#[test]
fn no_input_causes_a_panic_or_a_large_allocation() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANICKED.store(true, Ordering::SeqCst);
        print(info);
    }));
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    for (name, target) in TARGETS {
        let files = fs::read_dir(root.join(name)).unwrap();
        let mut corpus: Vec<_> = files
            .map(|file| fs::read(file.unwrap().path()).unwrap())
            .collect();
        corpus.sort();
        let mut random = fastrand::Rng::with_seed(1);
        let mutations = std::iter::repeat_with(|| mutate(&corpus, &mut random));
        for input in corpus.iter().cloned().chain(mutations.take(MUTATIONS)) {
            let _ = panic::catch_unwind(|| target(&input));
            assert!(
                !PANICKED.load(Ordering::SeqCst),
                "{name}: {}",
                input.escape_ascii()
            );
        }
    }
    // A few bytes of the log can announce a batch of 8 GiB.
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let peak = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:")
        .nth(1);
    let mib = peak.unwrap().parse::<u64>().unwrap() >> 10;
    assert!(mib < 200, "peak memory: {mib} MiB");
}

fn mutate(corpus: &[Vec<u8>], random: &mut fastrand::Rng) -> Vec<u8> {
    let mut bytes = corpus[random.usize(..corpus.len())].clone();
    for _ in 0..random.usize(1..4) {
        let other = &corpus[random.usize(..corpus.len())];
        let start = random.usize(..=bytes.len());
        let (removed, inserted) = match random.u8(..6) {
            0 => (1, &[][..]),
            1 => (0, &b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"[..]),
            2 => (0, &b"9223372036854775807"[..]),
            3 => (bytes.len(), &other[random.usize(..=other.len())..]),
            _ => (1, &[random.u8(..)][..]),
        };
        let end = bytes.len().min(start + removed);
        bytes.splice(start..end, inserted.iter().copied());
    }
    bytes
}
