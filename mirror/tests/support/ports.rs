//! Ports for etcd processes. With port 0 the kernel could give the same port to two parallel tests.

use std::{
    net::TcpListener,
    sync::atomic::{AtomicU32, Ordering},
};

/// Binds a port below the ephemeral range that no other test of this process has used.
pub(crate) fn unused() -> TcpListener {
    const COUNT: u32 = 10_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let start = std::process::id() % 100 * 100;
    let bind_next = |_| {
        let port = 10_000 + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT;
        TcpListener::bind(("127.0.0.1", port as u16)).ok()
    };
    (0..COUNT).find_map(bind_next).expect("a port is free")
}
