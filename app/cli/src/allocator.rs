//! The process's memory allocator.

use std::{hint::black_box, io, thread, time::Duration};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// Starts a thread that makes the allocator return its free pages to the system, for as long as the process runs.
///
/// mimalloc does that only after thousands of further allocations, or when a thread that has allocated ends. A node
/// that is idle after a compaction would therefore keep the memory of the compacted revisions. Calling mimalloc's own
/// function for this needs unsafe code, so a short-lived thread triggers it instead.
pub(crate) fn release_periodically() -> io::Result<()> {
    let builder = || thread::Builder::new().name("allocator".to_owned());
    let repeat = move || {
        loop {
            thread::sleep(RELEASE_INTERVAL);
            // If no thread can be started now, the next round releases the pages.
            if let Ok(thread) = builder().spawn(|| drop(black_box(Box::new(0_u8)))) {
                let _ = thread.join();
            }
        }
    };
    builder().spawn(repeat).map(drop)
}
