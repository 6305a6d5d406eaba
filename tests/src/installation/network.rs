//! A network namespace per host, and a router between them that drops IP packets and delays those between regions.
//!
//! The router runs in the test and uses TUN devices, because many kernels lack netem. The test's own
//! namespace reaches every host without delay or loss, so its clients are local to the node that they use.

use std::{
    env, fs,
    net::Ipv4Addr,
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering},
        mpsc::sync_channel,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tun_tap::{Iface, Mode};

use super::HUB_PORT;
use crate::process::stdout_of;

/// Set in the process that [`Network::isolate`] starts.
const ISOLATED: &str = "MERIDIAN_ISOLATED";

/// Host `n` is in region `n % 4`.
pub(super) const REGIONS: [&str; 4] = ["us", "eu", "ap", "sa"];

/// The router's ports are three machines per region, a load balancer per region, and the test.
const BALANCERS: usize = 3 * REGIONS.len();
const TEST: usize = BALANCERS + REGIONS.len();

const MTU: usize = 1_500;
const TCP: u8 = 6;
const UDP: u8 = 17;
const IN_FLIGHT_PACKETS_MAX: usize = 10_000;

/// Returns the host for a region's machine. `number` counts from zero.
pub(crate) fn host(region: &str, number: usize) -> Result<usize> {
    let first = REGIONS.iter().position(|name| *name == region);
    let host = first.map(|first| first + number * REGIONS.len());
    host.filter(|host| *host < BALANCERS)
        .with_context(|| format!("the network has no host {number} in {region}"))
}

/// Returns a host's address. Loopback addresses need no TLS, and also work without namespaces.
pub(crate) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 100 + host as u8, 0, 1)
}

/// Returns a host's second address. Unlike the first, etcd reaches it through a proxy if it has one.
pub(crate) fn private_address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 100 + host as u8, 0, 1)
}

/// Returns the host of a region's load balancer.
pub(super) fn balancer(region: &str) -> Result<usize> {
    Ok(BALANCERS + host(region, 0)?)
}

/// Returns `command`, changed to run in the host's namespace.
pub(crate) fn in_namespace(host: usize, command: &Command) -> Command {
    let mut wrapped = crate::process::clean_command("nsenter".as_ref());
    wrapped.arg(format!("--net=/run/netns/host-{host}"));
    wrapped.arg(command.get_program()).args(command.get_args());
    wrapped
}

/// Controls the router, which runs until the process exits.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// Whether only TCP to the load balancers passes between regions.
    pub(super) has_firewall: Arc<AtomicBool>,
    is_hub_blocked: Arc<[AtomicBool; TEST]>,
    loss_percent: Arc<[[AtomicU8; TEST]; TEST]>,
}

impl Network {
    /// Fails if this machine does not permit namespaces and TUN devices.
    pub fn check_support() -> Result<()> {
        stdout_of(unshare().args(["ip", "tuntap", "add", "mode", "tun"])).map(drop)
    }

    /// Runs the test `name` again in private network and mount namespaces, which the kernel removes even if
    /// the test is killed. Returns the network in that child process, and `None` in the parent after it passed.
    pub fn isolate_test(name: &str, round_trip: Duration, seed: u64) -> Result<Option<Self>> {
        if env::var_os(ISOLATED).is_some() {
            return Self::start(round_trip, seed).map(Some);
        }
        let args = [name, "--exact", "--include-ignored", "--nocapture"];
        let selected = stdout_of(Command::new(env::current_exe()?).args(args).arg("--list"))?;
        ensure!(selected.contains(name), "no test is named {name}");
        let status = Self::isolate(&env::current_exe()?).args(args).status()?;
        ensure!(status.success(), "{name} failed: see its output above");
        Ok(None)
    }

    /// Returns a command that runs `program` in private namespaces, where it can call [`Self::start`].
    pub fn isolate(program: &Path) -> Command {
        let mut command = unshare();
        command.arg(program).env(ISOLATED, "1");
        command
    }

    /// The address at which hosts reach the test.
    pub fn own_address() -> Ipv4Addr {
        address(TEST)
    }

    /// Drops this share of the packets from one host to another.
    pub fn set_loss(&self, from: usize, to: usize, percent: u8) {
        self.loss_percent[from][to].store(percent, Ordering::Relaxed);
    }

    /// Drops all packets between this host and the others.
    pub fn disconnect(&self, host: usize) {
        for other in 0..TEST {
            self.set_loss(host, other, 100);
            self.set_loss(other, host, 100);
        }
    }

    /// Sets whether the UDP packets that other regions send to this host's hub are dropped.
    pub fn block_hub(&self, host: usize, is_blocked: bool) {
        self.is_hub_blocked[host].store(is_blocked, Ordering::Relaxed);
    }

    /// Ends all packet loss.
    pub fn heal(&self) {
        for is_blocked in self.is_hub_blocked.iter() {
            is_blocked.store(false, Ordering::Relaxed);
        }
        self.loss_percent
            .iter()
            .flatten()
            .for_each(|loss| loss.store(0, Ordering::Relaxed));
    }

    /// Creates the hosts and starts the router. Fails unless [`Self::isolate`] has started this process.
    pub fn start(round_trip: Duration, seed: u64) -> Result<Self> {
        ensure!(
            env::var_os(ISOLATED).is_some(),
            "this would change the machine's own network"
        );
        let delay = round_trip / 2;
        stdout_of(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]))?;
        fs::create_dir_all("/run/netns")?;
        let ports = Arc::new((0..=TEST).map(create_port).collect::<Result<Vec<_>>>()?);
        let network = Self::default();
        let (queue, in_flight) = sync_channel(IN_FLIGHT_PACKETS_MAX);
        for from in 0..=TEST {
            let ports = ports.clone();
            let queue = queue.clone();
            let loss = network.loss_percent.clone();
            let blocked = network.is_hub_blocked.clone();
            let has_firewall = network.has_firewall.clone();
            thread::spawn(move || {
                let mut rng = fastrand::Rng::with_seed(seed ^ from as u64);
                let mut packet = [0; MTU];
                while let Ok(length) = ports[from].recv(&mut packet) {
                    let to = usize::from(packet[17].wrapping_sub(100));
                    if to > TEST || !matches!(packet[16..20], [10 | 127, _, 0, 1]) {
                        continue;
                    }
                    let is_client = from == TEST || to == TEST;
                    if !is_client && rng.u8(..100) < loss[from][to].load(Ordering::Relaxed) {
                        continue;
                    }
                    // The protocol, and the destination port after a header without options.
                    let is_for_hub = packet[9] == UDP && packet[22..24] == HUB_PORT.to_be_bytes();
                    let is_balancer = |host, port: &[u8]| {
                        host >= BALANCERS && packet[9] == TCP && port == HUB_PORT.to_be_bytes()
                    };
                    let is_permitted = !has_firewall.load(Ordering::Relaxed)
                        || is_balancer(from, &packet[20..22])
                        || is_balancer(to, &packet[22..24]);
                    if is_client || from % REGIONS.len() == to % REGIONS.len() {
                        drop(ports[to].send(&packet[..length]));
                    } else if is_permitted && !(is_for_hub && blocked[to].load(Ordering::Relaxed)) {
                        let due = Instant::now() + delay;
                        drop(queue.try_send((due, to, packet[..length].to_vec())));
                    }
                }
            });
        }
        thread::spawn(move || {
            for (due, to, packet) in in_flight {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                drop(ports[to].send(&packet));
            }
        });
        Ok(network)
    }
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command
}

/// Creates a port of the router, and the namespace behind it.
fn create_port(port: usize) -> Result<Iface> {
    let device =
        Iface::without_packet_info("wan", Mode::Tun).context("cannot create a TUN device")?;
    let mut shell = Command::new("sh");
    shell.arg("-ec").arg(format!(
        "ip link set lo up
         ip address del 127.0.0.1/8 dev lo
         ip address add 127.0.0.1/32 dev lo
         echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
         ip address add {}/8 dev wan scope global
         ip address add {}/8 dev wan
         ip link set wan mtu {MTU} txqueuelen {IN_FLIGHT_PACKETS_MAX} up",
        address(port),
        private_address(port)
    ));
    if port != TEST {
        let name = format!("host-{port}");
        stdout_of(Command::new("ip").args(["netns", "add", &name]))?;
        stdout_of(Command::new("ip").args(["link", "set", "wan", "netns", &name]))?;
        shell = in_namespace(port, &shell);
    }
    stdout_of(&mut shell)?;
    Ok(device)
}
