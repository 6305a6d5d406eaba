//! Loopback ports that no other test uses, in this process or another.
//!
//! A process reserves ports in blocks, by locking one file per block until it exits. The ports are below the
//! kernel's ephemeral range, so no outgoing connection takes a server's port while the server restarts.

use std::{
    collections::VecDeque,
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::PathBuf,
    sync::{LazyLock, Mutex, PoisonError},
};

use anyhow::{Context, Result};

/// Linux uses ports from 32,768 for outgoing connections; this range ends at 31,999.
const FIRST_PORT: u16 = 23_000;
const BLOCK_PORTS: u16 = 50;
const BLOCKS: u16 = 180;

/// Beyond this, a process releases its oldest block, so that a long campaign does not exhaust the range.
const RESERVED_BLOCKS_MAX: usize = 40;

/// Returns `N` different addresses on 127.0.0.1 that are free for both TCP and UDP.
pub fn free<const N: usize>() -> Result<[SocketAddr; N]> {
    static POOL: LazyLock<Mutex<Pool>> = LazyLock::new(|| Mutex::new(Pool::new()));
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    let mut addresses = [loopback(0); N];
    for address in &mut addresses {
        *address = pool.take()?;
    }
    Ok(addresses)
}

struct Pool {
    locks: VecDeque<File>,
    next_block: u16,
    unused: Vec<SocketAddr>,
}

impl Pool {
    fn new() -> Self {
        Self {
            locks: VecDeque::new(),
            // Each test is a process. It should not get the ports of the test that has just ended.
            next_block: (std::process::id() % u32::from(BLOCKS)) as u16,
            unused: Vec::new(),
        }
    }

    fn take(&mut self) -> Result<SocketAddr> {
        for _ in 0..BLOCKS {
            if !self.unused.is_empty() {
                break;
            }
            self.try_reserve_block()
                .context("cannot reserve test ports")?;
        }
        self.unused.pop().context("all test ports are in use")
    }

    fn try_reserve_block(&mut self) -> Result<()> {
        let first = FIRST_PORT + self.next_block * BLOCK_PORTS;
        self.next_block = (self.next_block + 1) % BLOCKS;
        // Not `TMPDIR`, which differs between concurrent test runs.
        let dir = PathBuf::from(format!(
            "/tmp/meridian-test-ports-{}",
            rustix::process::getuid().as_raw()
        ));
        fs::create_dir_all(&dir)?;
        let lock = File::options()
            .create(true)
            .append(true)
            .open(dir.join(first.to_string()))?;
        if lock.try_lock().is_ok() {
            self.locks.push_front(lock);
            self.locks.truncate(RESERVED_BLOCKS_MAX);
            self.unused = (first..first + BLOCK_PORTS)
                .rev()
                .map(loopback)
                .filter(is_free)
                .collect();
        }
        Ok(())
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn is_free(address: &SocketAddr) -> bool {
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each pool opens the lock files itself, as separate processes do.
    #[test]
    fn separate_pools_never_return_the_same_port() {
        let mut pools = [Pool::new(), Pool::new()];
        let mut taken = std::collections::HashSet::new();
        for _ in 0..2 * BLOCK_PORTS {
            for pool in &mut pools {
                assert!(taken.insert(pool.take().unwrap()));
            }
        }
    }
}
