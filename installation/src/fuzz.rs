//! The entry point of the fuzz target `join`, which feeds arbitrary bytes to the parsers that a stranger or a joining
//! machine can reach.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use meridian_runtime::address::{Endpoint, HostPort};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;

use crate::{
    directory::Directory,
    disk::Disk,
    etcd::MemberOptions,
    invitation::{Grant, Invitation},
    keys::{Key, request::RequestedKey},
    protocol::{Envelope, HubRequest, Token},
    record::{ClientCa, ENTRY_BYTES_MAX, Machine, MachineState, Record, Role},
};

/// Parses `input` as a token, as a signing request and as a request to a hub.
///
/// If the input is a request to join, the machine is given a valid token. Panics if the machine is then admitted, and a hub
/// could not start from the resulting record.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let _ = String::from_utf8_lossy(input).parse::<Token>();
    let _ = RequestedKey::from_pem(input);
    let Ok(Envelope {
        key,
        signature,
        request,
    }) = serde_json::from_slice(input)
    else {
        return;
    };
    assert!(!key.has_signed(b"challenge", &signature));
    if let HubRequest::Join {
        machine, client_ca, ..
    } = request
    {
        join(&machine, &client_ca).expect("the machine has broken the installation");
    }
}

/// Lets `machine` join two sites. Fails if it is admitted, and the first hub cannot use the record.
fn join(machine: &Machine, client_ca: &str) -> Result<()> {
    let key = Key::generate()?;
    let mut record = Record::default();
    for (region, key) in [("first", &key), ("second", &Key::generate()?)] {
        record.machines.push(Machine {
            region: region.to_owned(),
            name: "hub".to_owned(),
            role: Role::Site,
            host: region.parse()?,
            site_address: None,
            listen: [0; 4].into(),
            port: 7379,
            client_port: 2379,
            is_external: false,
            key: key.public(),
            state: MachineState::default(),
            grant: Grant::default(),
            token: String::new(),
        });
        record.start(&key.public());
    }
    record.invitations.push(Invitation {
        hash: vec![1],
        kept_id: None,
        region: machine.region.clone(),
        role: machine.role,
        expires: Invitation::NEVER,
        is_reusable: true,
        grant: Grant::default(),
    });
    if record.admit(machine, &[1], client_ca, 0, 0).is_err() {
        return Ok(());
    }
    record.start(&machine.key);
    record.uses_arbiter_cluster = record.arbiter().count() > 0;

    let dir = Directory::on(Arc::new(MemoryDisk::default()), "/node".into());
    dir.write(Directory::NODE_KEY, key.to_pem())?;
    let ca = Key::generate()?;
    dir.write(Directory::CA_KEY, ca.to_pem())?;
    record
        .client_cas
        .push(ClientCa::new(Some(key.public()), ca.client_ca()?));
    dir.create(record)?;
    let (record, _) = dir.record()?;
    let entry = record.machine(&machine.key).context("it is not listed")?;
    ensure!(serde_json::to_vec(entry)?.len() <= ENTRY_BYTES_MAX);
    dir.certify(&record, entry, 0)?;
    dir.members(&record, &MemberOptions::default())?;
    let layout = dir.layout(&record)?;
    let site = layout.site().context("the hub has no site")?;
    for address in site.links.hubs.values().flatten() {
        check_dialable(&address.parse()?)?;
    }
    let mut endpoints = site
        .arbiter_cluster()
        .into_iter()
        .flat_map(|cluster| &cluster.endpoints);
    endpoints.try_for_each(|endpoint| check_dialable(endpoint.address()))
}

/// Fails unless the libraries with which a node connects to etcd accept `address`.
pub(crate) fn check_dialable(address: &HostPort) -> Result<()> {
    let url = format!("https://{address}");
    let check = || {
        url.parse::<Endpoint>()?;
        url.parse::<hyper::Uri>()?;
        ServerName::try_from(address.host())?;
        anyhow::Ok(())
    };
    check().with_context(|| format!("no node can dial {url}"))
}

/// A disk in memory, which has files but no directories.
#[derive(Debug, Default)]
struct MemoryDisk(Mutex<BTreeMap<PathBuf, Vec<u8>>>);

impl Disk for MemoryDisk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let contents = self.0.lock().get(path).cloned();
        contents.ok_or(io::ErrorKind::NotFound.into())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.0.lock().contains_key(path))
    }

    fn list(&self, dir: &Path) -> Vec<PathBuf> {
        let files = self.0.lock();
        let entries = files.keys().filter(|path| path.parent() == Some(dir));
        entries.cloned().collect()
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, path: &Path, contents: &[u8]) -> io::Result<()> {
        self.0.lock().insert(path.to_owned(), contents.to_vec());
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.write(to, &self.read(from)?)?;
        self.remove(from)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.lock().retain(|file, _| !file.starts_with(path));
        Ok(())
    }
}
