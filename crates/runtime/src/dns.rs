//! Resolves the names of machines, and keeps their last addresses for the time when DNS is down.
//!
//! DNS often fails together with a region, and may itself be served from this etcd.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::LazyLock,
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// How long a lookup may delay a connection to a name that has resolved before.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);

/// An installation has at most a thousand machines.
const NAMES_MAX: usize = 4096;

static RESOLVER: LazyLock<Resolver> = LazyLock::new(Resolver::default);

/// Returns the addresses of `HOST:PORT`: the last known ones, if DNS fails or is slow. Cancel-safe.
///
/// # Errors
/// If `address` is malformed, or its name has never resolved. The caller must set a deadline.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let (name, port) = split(address)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "expected HOST:PORT"))?;
    let found = RESOLVER.resolve(name, ask_system).await?;
    Ok(found.into_iter().map(|ip| (ip, port).into()).collect())
}

/// Splits `HOST:PORT`, and removes the brackets of an IPv6 address.
pub fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Makes [`resolve`] fall back on `addresses`, which an earlier process has found, until `name` resolves.
pub fn remember(name: &str, addresses: Vec<IpAddr>) {
    RESOLVER.with(name, |entry| {
        entry.addresses.get_or_insert(addresses);
    });
}

type Lookup = BoxFuture<'static, Result<Vec<IpAddr>, String>>;

fn ask_system(name: String) -> Lookup {
    Box::pin(async move {
        match tokio::net::lookup_host((name, 0)).await {
            Ok(found) => Ok(found.map(|address| address.ip()).collect()),
            Err(error) => Err(error.to_string()),
        }
    })
}

#[derive(Default)]
struct Resolver(Mutex<BTreeMap<String, Entry>>);

#[derive(Default)]
struct Entry {
    addresses: Option<Vec<IpAddr>>,
    /// With its start. Callers share it, because each one blocks a thread for as long as DNS is silent.
    lookup: Option<(Instant, Shared<Lookup>)>,
    used: Option<Instant>,
}

impl Entry {
    fn collect_result(&mut self) {
        let lookup = self.lookup.as_ref().map(|(_, lookup)| lookup.clone());
        if let Some(result) = lookup.and_then(FutureExt::now_or_never) {
            self.addresses = result.ok().or(self.addresses.take());
            self.lookup = None;
        }
    }
}

impl Resolver {
    async fn resolve(
        &self,
        name: &str,
        ask: impl FnOnce(String) -> Lookup,
    ) -> io::Result<Vec<IpAddr>> {
        let (known, (started, lookup)) = self.with(name, |entry| {
            entry.collect_result();
            let start = || (Instant::now(), ask(name.to_owned()).shared());
            let lookup = entry.lookup.get_or_insert_with(start).clone();
            (entry.addresses.clone(), lookup)
        });
        match known {
            None => lookup.await.map_err(io::Error::other),
            Some(known) => match timeout_at(started + LOOKUP_WAIT, lookup).await {
                Ok(Ok(found)) => Ok(found),
                Ok(Err(_)) | Err(_) => Ok(known),
            },
        }
    }

    fn with<T>(&self, name: &str, change: impl FnOnce(&mut Entry) -> T) -> T {
        let mut names = self.0.lock();
        // Gateways choose some of the names, so those that resolve and are in use go last.
        if names.len() > NAMES_MAX
            && let Some((oldest, _)) =
                (names.iter()).min_by_key(|(_, entry)| (entry.addresses.is_some(), entry.used))
        {
            let oldest = oldest.clone();
            names.remove(&oldest);
        }
        let entry = names.entry(name.to_owned()).or_default();
        entry.used = Some(Instant::now());
        change(entry)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn last_addresses_serve_while_dns_fails_or_is_silent() {
        let resolver = Resolver::default();
        let host = |number| vec![IpAddr::from([10, 0, 0, number])];
        let resolve = async |seconds, answer: Option<u8>| {
            let answer = answer.map(host).ok_or_else(String::new);
            let ask = |_| sleep(Duration::from_secs(seconds)).map(|()| answer).boxed();
            resolver.resolve("us.test", ask).await.ok()
        };
        assert_eq!(resolve(0, None).await, None);
        assert_eq!(resolve(5, Some(1)).await, Some(host(1)));
        assert_eq!(resolve(0, None).await, Some(host(1)));
        assert_eq!(resolve(0, Some(2)).await, Some(host(2)));

        let started = Instant::now();
        assert_eq!(resolve(5, Some(3)).await, Some(host(2)));
        assert_eq!(resolve(0, Some(4)).await, Some(host(2)));
        assert_eq!(started.elapsed(), LOOKUP_WAIT);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(resolve(0, None).await, Some(host(3)));
    }
}
