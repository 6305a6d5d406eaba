//! Tests the revocation of clients and machines and the rotation of the root CA, in the simulated installation.
//!
//! The tests verify real certificates against the CA files that the machines write.

use std::fs;

use anyhow::{Context, Result, ensure};
use meridian_runtime::{tls, unix_ms};
use rustls::{
    ClientConnection, Connection, RootCertStore, ServerConnection,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use tokio::time::{Instant, sleep};

use super::{Shape, secs, simulate, world::World};
use crate::{Clients, Directory, HubRequest, Key, Role, etcd::Kind, keys::split_certificates};

const TWO_SITES: Shape = Shape(&[1, 1], true);

fn dir(world: &World, host: usize) -> Directory {
    let driver = world.lock().driver(host).unwrap();
    driver.local.dir.clone()
}

fn has_path(chain: &str, roots: &str) -> bool {
    let parse = |pem: &str| {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .flatten()
            .collect::<Vec<_>>()
    };
    let chain = parse(chain);
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(parse(roots));
    let leaf = ParsedCertificate::try_from(&chain[0]).unwrap();
    let algorithms = tls::provider().signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(
        &leaf,
        &store,
        &chain[1..],
        UnixTime::now(),
        algorithms,
    )
    .is_ok()
}

/// Returns a certificate from each CA key that a hub has.
fn forge(hub: &Directory) -> Result<Vec<String>> {
    let all = hub.stored_record()?.authorities;
    let mut keys = vec![hub.key(Directory::CA_KEY)?];
    for ca in all.further().chain(&all.current) {
        keys.push(ca.key(&hub.key(Directory::NODE_KEY)?)?);
    }
    let issuers = hub.read("issuers.crt")? + &hub.read("node.crt")?;
    let thief = Key::generate()?.public();
    let issue =
        |key: &Key| Ok(key.certify_node(&thief, "us/thief", &["host"], unix_ms())? + &issuers);
    keys.iter().map(issue).collect()
}

/// Whether a machine's `file` accepts any of `forged`, with the help of all CA certificates that the machines show.
fn accepts_any(world: &World, file: &str, forged: &[String]) -> bool {
    let present = world.lock().present();
    let read = |host: &usize, file| dir(world, *host).read(file).unwrap();
    let shown: String = present.iter().map(|host| read(host, "node.crt")).collect();
    present.iter().any(|host| {
        forged
            .iter()
            .any(|chain| has_path(&format!("{chain}{shown}"), &read(host, file)))
    })
}

/// Waits until the machines have settled, and accept each other. A client with `roots` must accept them all the time.
async fn settle(world: &World, roots: &str) -> Result<()> {
    let deadline = Instant::now() + secs(120);
    loop {
        world.settle().await?;
        let present = world.lock().present();
        let mut is_done = true;
        for host in &present {
            let chain = dir(world, *host).read("node.crt")?;
            ensure!(has_path(&chain, roots), "clients reject machine {host}");
            ensure!(
                split_certificates(&chain).count() <= 7,
                "the chain has grown"
            );
            let driver = world.lock().driver(*host).context("it does not run")?;
            is_done &= driver.enforces(&driver.record());
            for peer in &present {
                ensure!(
                    has_path(&chain, &dir(world, *peer).read("links-ca.crt")?),
                    "a link is refused"
                );
                is_done &= has_path(&chain, &dir(world, *peer).read("etcd-ca.crt")?);
            }
        }
        if is_done {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the change is not in force");
    }
}

#[test]
fn twenty_generations_of_hubs_keep_the_root_and_lose_their_access_to_etcd() -> Result<()> {
    simulate(Shape(&[1], false), 1, async |world| {
        let root = dir(world, 0).read(Directory::ROOT)?;
        for old in 0..20 {
            let new = world.add("us", Role::Site).await?;
            settle(world, &root).await?;
            let forged = forge(&dir(world, old))?;
            assert!(accepts_any(world, "etcd-ca.crt", &forged));
            world.remove(new, old).await?;
            settle(world, &root).await?;
            assert!(
                !accepts_any(world, "etcd-ca.crt", &forged),
                "generation {old}"
            );
        }
        Ok(())
    })
}

#[test]
fn rotation_ends_all_old_keys_and_keeps_clients_and_the_installations_id() -> Result<()> {
    simulate(TWO_SITES, 1, async |world| {
        let id = dir(world, 0).installation_id()?;
        let gateway = world.add("eu", Role::Gateway).await?;
        world.settle().await?;
        world.lose(&[gateway]);
        for round in 0..20 {
            let via = round % 2;
            let hub = dir(world, via);
            let forged = [forge(&dir(world, 0))?, forge(&dir(world, 1))?].concat();
            let old = hub.read(Directory::ROOT)?;
            world.request(via, HubRequest::RotateRoot).await?;
            settle(world, &old).await?;
            assert!(accepts_any(world, Directory::ROOT, &forged));
            let both = hub.read(Directory::ROOT)?;
            world
                .request(via, HubRequest::RetireRoot(hub.newest_root()?))
                .await?;
            settle(world, &both).await?;
            for file in [Directory::ROOT, "etcd-ca.crt"] {
                assert!(
                    !accepts_any(world, file, &forged),
                    "{file} in round {round}"
                );
            }
        }
        world.start(&[gateway]);
        let new = world.add("eu", Role::Site).await?;
        sleep(secs(10)).await;
        settle(world, &dir(world, 0).read(Directory::ROOT)?).await?;
        assert_eq!(dir(world, new).installation_id()?, id);
        Ok(())
    })
}

#[test]
fn removal_of_a_hub_cancels_a_rotation() -> Result<()> {
    simulate(TWO_SITES, 1, async |world| {
        world.request(0, HubRequest::RotateRoot).await?;
        let exposed = dir(world, 0).newest_root()?;
        world.remove(0, 1).await?;
        let error = world
            .request(0, HubRequest::RetireRoot(exposed))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("no new root"), "{error}");
        Ok(())
    })
}

/// Removes a machine of the standby. All other members must restart, and those of the home one at a time.
pub(super) fn remove_and_watch_the_restarts() -> Result<()> {
    simulate(Shape(&[3, 3], true), 1, async |world| {
        let before = Instant::now();
        world.remove(0, 5).await?;
        sleep(secs(40)).await;
        let state = world.lock();
        let started = |host, kind| state.member(host, kind).map(|member| member.started);
        for host in state.present() {
            let mut starts = [Kind::Site, Kind::Arbiter]
                .into_iter()
                .filter_map(|kind| started(host, kind));
            ensure!(
                starts.all(|time| time >= before),
                "machine {host} keeps its connections"
            );
        }
        let mut at_home = [0, 1, 2].map(|host| started(host, Kind::Site).unwrap());
        at_home.sort();
        ensure!(
            at_home.windows(2).all(|pair| pair[1] - pair[0] >= secs(2)),
            "two members were down together"
        );
        Ok(())
    })
}

#[test]
fn removal_does_not_wait_for_a_standby_that_is_down() -> Result<()> {
    simulate(Shape(&[3, 1], true), 1, async |world| {
        world.lose(&[3]);
        sleep(secs(20)).await;
        world.remove(0, 2).await?;
        sleep(secs(35)).await;
        let (record, _) = dir(world, 0).record()?;
        for host in [0, 1, 4] {
            let driver = world.lock().driver(host).context("it does not run")?;
            ensure!(driver.enforces(&record), "machine {host} still waits");
        }
        Ok(())
    })
}

struct Client {
    /// The certificate and the key.
    pem: String,
    entry: Clients,
}

impl Client {
    fn new(hub: &Directory, name: &str) -> Result<Self> {
        let key = Key::generate()?;
        let (certificate, entry) = hub.certify_client(&key.public(), name, 1)?;
        Ok(Self {
            pem: certificate + &key.to_pem(),
            entry,
        })
    }

    async fn listed(world: &World, host: usize, name: &str) -> Result<Self> {
        let client = Self::new(&dir(world, host), name)?;
        world
            .request(host, HubRequest::AddClients(client.entry.clone()))
            .await?;
        Ok(client)
    }

    /// Performs a handshake with a client port that has the files of `machine`.
    fn is_accepted_by(&self, machine: &Directory) -> Result<bool> {
        let temp = tempfile::tempdir()?;
        let path = |file| temp.path().join(file);
        for file in ["node.crt", "node.key", "ca.crt", "clients-ca.crt"] {
            fs::write(path(file), machine.read(file)?)?;
        }
        fs::write(path("client"), &self.pem)?;
        let identity = tls::Identity {
            cert: path("client"),
            key: path("client"),
        };
        let config = tls::client_config(Some(&path("ca.crt")), Some(identity))?.current();
        let mut sender = Connection::from(ClientConnection::new(
            config,
            "node.meridian.internal".try_into()?,
        )?);
        let config = tls::server_config(
            &path("node.crt"),
            &path("node.key"),
            Some(&path("clients-ca.crt")),
        )?;
        let mut receiver = Connection::from(ServerConnection::new(config.current())?);
        while receiver.is_handshaking() {
            let mut flight = Vec::new();
            ensure!(sender.write_tls(&mut flight)? > 0, "the handshake is stuck");
            let mut rest = flight.as_slice();
            while !rest.is_empty() {
                receiver.read_tls(&mut rest)?;
                match receiver.process_new_packets() {
                    Err(error) if error == rustls::CertificateError::Revoked.into() => {
                        return Ok(false);
                    }
                    result => result?,
                };
            }
            std::mem::swap(&mut sender, &mut receiver);
        }
        Ok(true)
    }
}

#[test]
fn other_machines_find_the_newest_published_certificate_of_a_key() -> Result<()> {
    simulate(TWO_SITES, 1, async |world| {
        let key = Key::generate()?.public();
        let second_key = Key::generate()?.public();
        let mut issued = Vec::new();
        for (key, days, is_published) in [
            (&key, 1, true),
            (&key, 2, true),
            (&key, 3, false),
            (&second_key, 4, true),
        ] {
            let (pem, mut entry) = dir(world, 0).certify_client(key, "app", days)?;
            for certificate in entry.certificates.values_mut() {
                certificate.pem = is_published.then(|| pem.clone());
            }
            world.request(0, HubRequest::AddClients(entry)).await?;
            issued.push(pem);
        }
        sleep(secs(5)).await;
        let (record, _) = dir(world, 2).record()?;
        let newest = record.clients.newest_for(&key).context("there is none")?;
        ensure!(newest.pem.as_ref() == Some(&issued[1]));
        Ok(())
    })
}

#[test]
fn revocation_ends_all_earlier_certificates_of_one_name() -> Result<()> {
    simulate(TWO_SITES, 1, async |world| {
        let listed = Client::listed(world, 0, "app").await?;
        let unrevoked = Client::new(&dir(world, 1), "other")?;
        let late = Client::new(&dir(world, 1), "app")?;
        world
            .request(2, HubRequest::RevokeClient("app".into()))
            .await
            .unwrap_err();
        world
            .request(0, HubRequest::RevokeClient("typo".into()))
            .await
            .unwrap_err();
        world
            .request(0, HubRequest::RevokeClient("app".into()))
            .await?;
        dir(world, 1).keep_unlisted(&late.entry)?;
        sleep(secs(10)).await;
        let renewed = Client::listed(world, 1, "app").await?;
        world.settle().await?;
        for gateway in [dir(world, 0), dir(world, 1)] {
            let accepted = [&listed, &late, &unrevoked, &renewed]
                .map(|client| client.is_accepted_by(&gateway).unwrap());
            assert_eq!(accepted, [false, false, true, true]);
        }
        Ok(())
    })
}

#[test]
fn removed_hub_keeps_its_clients_but_gets_no_new_ones() -> Result<()> {
    simulate(TWO_SITES, 1, async |world| {
        let old = Client::new(&dir(world, 1), "app")?;
        dir(world, 1).keep_unlisted(&old.entry)?;
        let forged = Client::new(&dir(world, 1), "app")?;
        sleep(secs(10)).await;
        assert!(dir(world, 1).unlisted_files().is_empty());
        assert!(forged.is_accepted_by(&dir(world, 0))?);
        world.remove(0, 1).await?;
        assert!(old.is_accepted_by(&dir(world, 0))?);
        assert!(!forged.is_accepted_by(&dir(world, 0))?);
        Ok(())
    })
}

#[test]
fn revocation_returns_after_a_recovery_on_a_machine_that_has_missed_it() -> Result<()> {
    simulate(Shape(&[1, 1], false), 1, async |world| {
        let client = Client::listed(world, 0, "app").await?;
        world.settle().await?;
        world.lose(&[1]);
        world
            .request(0, HubRequest::RevokeClient("app".into()))
            .await?;
        world.lose(&[0]);
        world.start(&[1]);
        sleep(secs(5)).await;
        world.recover(1).await?;
        assert!(client.is_accepted_by(&dir(world, 1))?);
        world.start(&[0]);
        world.settle().await?;
        sleep(secs(10)).await;
        assert!(!client.is_accepted_by(&dir(world, 1))?);
        Ok(())
    })
}
