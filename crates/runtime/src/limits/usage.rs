//! Records which clients cause the most work.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

/// Work is reported for the current period and the one before.
const PERIOD: Duration = Duration::from_secs(10);

/// When there are more clients than this, the half with the least work is dropped.
const CLIENTS_MAX: usize = 1024;

/// The recent work of one user at one address.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientWork {
    /// The IPv4 address or IPv6 network.
    pub address: IpAddr,
    /// The etcd user, if there is one.
    pub user: Option<Arc<str>>,
    /// The CPU cores that it keeps busy at this gateway.
    pub gateway_cores: f64,
    /// An estimate of the same at the home's etcd.
    pub etcd_cores: f64,
}

type ClientName = (IpAddr, Option<Arc<str>>);

#[derive(Debug)]
pub(super) struct WorkLog {
    /// When the previous period began, and when the current one did.
    began: [Instant; 2],
    /// For each of the two, the time at the gateway and at etcd.
    clients: HashMap<ClientName, [[Duration; 2]; 2]>,
}

impl WorkLog {
    pub(super) fn new() -> Self {
        Self {
            began: [Instant::now(); 2],
            clients: HashMap::new(),
        }
    }

    pub(super) fn record(&mut self, client: ClientName, gateway: Duration, etcd: Duration) {
        self.rotate();
        if self.clients.len() > CLIENTS_MAX {
            let kept = self.top(CLIENTS_MAX / 2).into_iter();
            self.clients = kept
                .filter_map(|work| self.clients.remove_entry(&(work.address, work.user)))
                .collect();
        }
        let [_, current] = self.clients.entry(client).or_default();
        *current = [current[0] + gateway, current[1] + etcd];
    }

    pub(super) fn top(&mut self, count: usize) -> Vec<ClientWork> {
        self.rotate();
        let elapsed = self.began[0].elapsed().max(Duration::from_secs(1));
        let mut all: Vec<_> = self
            .clients
            .iter()
            .map(|((address, user), [previous, current])| {
                let [gateway_cores, etcd_cores] =
                    [0, 1].map(|n| (previous[n] + current[n]).div_duration_f64(elapsed));
                ClientWork {
                    address: *address,
                    user: user.clone(),
                    gateway_cores,
                    etcd_cores,
                }
            })
            .collect();
        all.sort_by(|a, b| {
            (b.gateway_cores + b.etcd_cores).total_cmp(&(a.gateway_cores + a.etcd_cores))
        });
        all.truncate(count);
        all
    }

    fn rotate(&mut self) {
        let age = self.began[1].elapsed();
        if age >= 2 * PERIOD {
            *self = Self::new();
        } else if age >= PERIOD {
            self.began = [self.began[1], Instant::now()];
            self.clients.retain(|_, periods| {
                *periods = [periods[1], Default::default()];
                periods[0] != periods[1]
            });
        }
    }
}
