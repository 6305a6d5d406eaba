//! Builds this machine's routing table from the record (the installation's list of machines).
//!
//! The `Router` of the `link` crate uses the table to dial other machines, and to recognize their signed connections. This
//! module also keeps the addresses of their DNS names on disk, so that a node can start and fail over while DNS is down.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use anyhow::Result;
use futures_util::future::join_all;
use meridian_link::route::{Peer, PeerKind, Router, Routes, Signer};
use meridian_runtime::dns;
use tokio::time::timeout;

use super::{Directory, FORMAT};
use crate::{
    disk::blocking,
    invitation::placeholder,
    keys::{Key, PublicKey},
    protocol::ticket,
    record::{Machine, Record, Role, removal::Removal},
};

/// The last addresses of the other machines' names, for a start while DNS is down.
const RESOLVED: &str = "resolved.json";

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

type Resolved = BTreeMap<String, Vec<IpAddr>>;

impl Directory {
    /// Returns this machine's router. Each record that this `Directory` or a clone of it stores also updates the router.
    pub fn router(&self) -> Result<&Arc<Router>> {
        if self.router.routes().is_none() {
            self.load_routes()?;
        }
        Ok(&self.router)
    }

    /// Rebuilds the routing table from the stored record, which another process may have changed.
    pub(super) fn load_routes(&self) -> Result<()> {
        let (record, me) = self.record()?;
        self.set_routes(&record, &me, &self.missed(&record)?.removals)
    }

    pub(super) fn set_routes(
        &self,
        record: &Record,
        me: &Machine,
        missed: &[Removal],
    ) -> Result<()> {
        if self.router.routes().is_none() {
            for (name, addresses) in self.resolved()? {
                dns::remember(&name, addresses);
            }
        }
        let listed = record
            .machines
            .iter()
            .filter(|machine| machine.key != me.key);
        let listed = listed.map(|machine| {
            if machine.is_among(missed) {
                former_peer(machine)
            } else {
                peer(machine)
            }
        });
        // Removed machines that had a seat (ran a member) at the arbiter stay in the table, because the arbiter may still list
        // their members.
        let removed = record.removed.iter().rev();
        let removed = removed.filter(|old| old.state.in_arbiter || old.state.has_lost_seat);
        self.router.set_routes(Routes {
            me: peer(me),
            listen: me.listen,
            others: listed.chain(removed.map(former_peer)).collect(),
            signer: Arc::new(self.key(Self::NODE_KEY)?),
            tokens: (record.invitations.iter().map(|token| token.hash.clone())).collect(),
        });
        // Show the token's ticket to the hubs. A gateway that was dropped from the record would otherwise count as a
        // stranger until it has joined again.
        if me.state.is_transient
            && let Some(secret) = self.token_secret()?
        {
            self.router.set_ticket(ticket(&secret));
        }
        Ok(())
    }

    /// Looks up every name that a failover may need, including names that are not in use now, and stores the addresses.
    pub(crate) async fn store_resolved(&self) -> Result<()> {
        let entries = self.router.entries();
        let lookups = entries.iter().map(|entry| async move {
            let (name, _) =
                dns::split(entry).filter(|(host, _)| host.parse::<IpAddr>().is_err())?;
            let found = timeout(LOOKUP_TIMEOUT, dns::resolve(entry))
                .await
                .ok()?
                .ok()?;
            let mut addresses: Vec<_> = found.iter().map(|address| address.ip()).collect();
            addresses.sort();
            Some((name.to_owned(), addresses))
        });
        let resolved: Resolved = join_all(lookups).await.into_iter().flatten().collect();
        blocking(|| {
            if resolved == self.resolved()? {
                return Ok(());
            }
            self.write(RESOLVED, serde_json::to_vec(&resolved)?)
        })
    }

    pub(super) fn resolved(&self) -> Result<Resolved> {
        let repair = "Delete it. The node then looks the names up again";
        let stored = self.read_stored(RESOLVED, |json| FORMAT.decode(json), repair)?;
        Ok(stored.unwrap_or_default())
    }
}

fn peer(machine: &Machine) -> Peer {
    Peer {
        name: machine.id(),
        kind: match machine.role {
            Role::Site => PeerKind::Hub,
            Role::Witness => PeerKind::Witness,
            Role::Gateway => PeerKind::Gateway,
        },
        host: machine.host.to_string(),
        placeholder: placeholder(&machine.host),
        port: machine.port,
        site_address: machine.site_address.clone().map(String::from),
        key: machine.key.0.clone(),
        is_active: machine.state.has_started,
    }
}

/// Returns the entry of a removed machine. It can still be dialled, but has no key, so its own connections count as a stranger's.
fn former_peer(machine: &Machine) -> Peer {
    Peer {
        key: Vec::new(),
        is_active: false,
        ..peer(machine)
    }
}

impl Signer for Key {
    /// Returns an empty signature if signing fails. The connection is then refused, or counts as a stranger's.
    fn sign(&self, message: &[u8]) -> String {
        Key::sign(self, message).unwrap_or_default()
    }

    fn verify(&self, key: &[u8], message: &[u8], signature: &str) -> bool {
        PublicKey(key.to_vec()).has_signed(message, signature)
    }
}
