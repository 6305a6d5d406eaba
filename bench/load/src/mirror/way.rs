//! The wire between the two regions: TCP behind the delay emulator, or a link behind the emulator of UDP.
//!
//! A round trip of zero is no emulator at all. Whatever is started here ends with its value.

use std::{fs, net::SocketAddr, path::Path, process::Command, time::Duration};

use anyhow::Context;
use meridian_tests::{
    pki::{Authority, NodeCertificate},
    ports,
    wan::{Conditions, UdpWan},
};

use super::options::WayKind;
use crate::{
    delay::DelayProxy,
    fleet::{cluster::Cluster, http::get, process::Server},
    process::ProcessId,
};

/// For a hub to be ready.
const READY: Duration = Duration::from_secs(30);
/// The home's region and the standby's.
const HOME_REGION: &str = "us";
pub(super) const STANDBY_REGION: &str = "ap";

/// TCP to some ports, each behind the round trip.
#[derive(Debug)]
pub(super) struct Wire {
    addresses: Vec<SocketAddr>,
    _proxies: Vec<DelayProxy>,
}

impl Wire {
    pub(super) fn to(ports: &[u16], round_trip: Duration) -> anyhow::Result<Self> {
        let targets = ports
            .iter()
            .map(|port| SocketAddr::from(([127, 0, 0, 1], *port)));
        if round_trip.is_zero() {
            return Ok(Self {
                addresses: targets.collect(),
                _proxies: Vec::new(),
            });
        }
        let proxies = targets.map(|target| DelayProxy::start(target, round_trip));
        let proxies: Vec<_> = proxies.collect::<Result<_, _>>().context("start a wire")?;
        Ok(Self {
            addresses: proxies.iter().map(DelayProxy::address).collect(),
            _proxies: proxies,
        })
    }

    /// Where to connect, in the order of the ports.
    pub(super) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }
}

/// How our mirror comes to the home.
pub(super) enum Way {
    Straight(Wire),
    Link(Box<Link>),
}

/// A hub beside the home, and the wire to it.
pub(super) struct Link {
    hub: Server,
    authority: Authority,
    address: SocketAddr,
    _wan: Option<UdpWan>,
}

impl Way {
    /// Opens it, a hub ready where there is one.
    pub(super) async fn open(
        kind: WayKind,
        meridian: &Path,
        folder: &Path,
        home: &Cluster,
        round_trip: Duration,
    ) -> anyhow::Result<Self> {
        let ports = home.members().each_ref().map(|member| member.port());
        match kind {
            WayKind::Straight => Ok(Self::Straight(Wire::to(&ports, round_trip)?)),
            WayKind::Link => {
                let link = Link::open(meridian, folder, &ports, round_trip).await;
                Ok(Self::Link(Box::new(link.context("start a hub")?)))
            }
        }
    }

    /// The hub's process, where there is one.
    pub(super) fn hub(&self) -> Option<ProcessId> {
        match self {
            Self::Straight(_) => None,
            Self::Link(link) => Some(link.hub.id()),
        }
    }

    /// The tables of a configuration that lead a node of this name to the home.
    pub(super) fn tables(&self, name: &str) -> anyhow::Result<String> {
        match self {
            Self::Straight(wire) => Ok(format!(
                "[home]\nendpoints = {}\n\n",
                urls(wire.addresses())
            )),
            Self::Link(link) => {
                let certificate = NodeCertificate::node(STANDBY_REGION, name);
                let tls = tls(&link.authority, &certificate)?;
                let [listen] = ports::free::<1>()?;
                let hubs = link.address;
                Ok(format!(
                    "[link]\nhubs = [\"{hubs}\"]\nlisten = \"{listen}\"\n{tls}\n"
                ))
            }
        }
    }
}

impl Link {
    async fn open(
        meridian: &Path,
        folder: &Path,
        home: &[u16],
        round_trip: Duration,
    ) -> anyhow::Result<Self> {
        // One folder for one link: names of files would meet.
        let folder = tempfile::Builder::new()
            .prefix("link-")
            .tempdir_in(folder)?
            .keep();
        let authority = Authority::new(&folder, "ca")?;
        let certificate = NodeCertificate {
            is_hub: true,
            ..NodeCertificate::node(HOME_REGION, "hub-1")
        };
        let tls = tls(&authority, &certificate)?;
        let wire = Wire::to(home, Duration::ZERO)?;
        let [listen, admin] = ports::free::<2>()?;
        let text = format!(
            "[node]\nname = \"hub-1\"\nregion = \"{HOME_REGION}\"\n\n[home]\nendpoints = {}\n\n\
             [hub]\nlisten = \"{listen}\"\n\n[link]\n{tls}\n[admin]\nlisten = \"{admin}\"\n",
            urls(wire.addresses()),
        );
        let file = folder.join("hub.toml");
        fs::write(&file, text).context("write the hub's configuration")?;
        let mut command = Command::new(meridian);
        command.args(["run", "--config"]).arg(&file);
        let mut hub = Server::start("hub", &folder, &mut command)?;
        let ready = async || matches!(get(admin.port(), "/readyz").await, Ok((200, _)));
        hub.wait_until(READY, ready).await?;
        let wan = match round_trip.is_zero() {
            true => None,
            false => {
                let wan = UdpWan::start(listen, 1)?;
                wan.set(Conditions::half_of(round_trip));
                Some(wan)
            }
        };
        Ok(Self {
            hub,
            authority,
            address: wan.as_ref().map_or(listen, UdpWan::address),
            _wan: wan,
        })
    }
}

fn tls(authority: &Authority, certificate: &NodeCertificate) -> anyhow::Result<String> {
    let identity = authority.issue_node(certificate)?;
    let (ca, cert, key) = (authority.file(), identity.cert, identity.key);
    Ok(format!("ca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n"))
}

/// A list of URLs as TOML has it.
pub(super) fn urls(addresses: &[SocketAddr]) -> String {
    let urls: Vec<String> = addresses
        .iter()
        .map(|at| format!("\"http://{at}\""))
        .collect();
    format!("[{}]", urls.join(", "))
}
