//! A network namespace per region, and a router between them that delays and drops IP packets.
//!
//! The router runs in the test and uses TUN devices, because many kernels lack netem. The test's own
//! namespace reaches every region without delay or loss, so its clients are local to the node that they use.

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU16, Ordering},
        mpsc::sync_channel,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tun_tap::{Iface, Mode};

use crate::{namespaces::ip, process::stdout_of, sites::REGIONS};

/// Set in the process that [`Network::isolate_test`] starts.
const ISOLATED: &str = "MERIDIAN_ISOLATED";

/// The test's index among the router's ports. The regions come first.
const TEST: usize = REGIONS.len();

const MTU: usize = 1_500;
const UDP: u8 = 17;
const IN_FLIGHT_PACKETS_MAX: usize = 10_000;

/// Returns a region's address. Loopback addresses need no TLS, and also work without namespaces.
pub fn address(region: usize) -> IpAddr {
    Ipv4Addr::new(127, 100 + region as u8, 0, 1).into()
}

/// Returns `command`, changed to run in the region's namespace.
pub fn in_namespace(region: usize, command: &Command) -> Command {
    let mut wrapped = crate::process::clean_command("nsenter".as_ref());
    wrapped.arg(format!("--net=/run/netns/{}", REGIONS[region]));
    wrapped.arg(command.get_program()).args(command.get_args());
    wrapped
}

/// Controls the router, which runs until the process exits.
#[derive(Clone, Debug, Default)]
pub struct Network {
    /// Zero if no port is blocked.
    blocked_port: Arc<AtomicU16>,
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
            return Self::start(round_trip / 2, seed).map(Some);
        }
        let args = [name, "--exact", "--nocapture"];
        let selected = stdout_of(Command::new(env::current_exe()?).args(args).arg("--list"))?;
        ensure!(selected.contains(name), "no test is named {name}");
        let status = unshare()
            .arg(env::current_exe()?)
            .args(args)
            .env(ISOLATED, "1")
            .status()?;
        ensure!(status.success(), "{name} failed: see its output above");
        Ok(None)
    }

    /// Drops this share of the packets from one region to another.
    pub fn set_loss(&self, from: usize, to: usize, percent: u8) {
        self.loss_percent[from][to].store(percent, Ordering::Relaxed);
    }

    /// Drops the UDP packets that other regions send to this port.
    pub fn block_udp(&self, port: u16) {
        self.blocked_port.store(port, Ordering::Relaxed);
    }

    /// Ends all packet loss.
    pub fn heal(&self) {
        self.block_udp(0);
        self.loss_percent
            .iter()
            .flatten()
            .for_each(|loss| loss.store(0, Ordering::Relaxed));
    }

    fn start(delay: Duration, seed: u64) -> Result<Self> {
        stdout_of(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run"]))?;
        fs::create_dir_all("/run/netns")?;
        let ports = Arc::new((0..=TEST).map(create_port).collect::<Result<Vec<_>>>()?);
        let (network, (queue, in_flight)) = (Self::default(), sync_channel(IN_FLIGHT_PACKETS_MAX));
        for from in 0..=TEST {
            let (ports, queue, loss) = (ports.clone(), queue.clone(), network.loss_percent.clone());
            let blocked = network.blocked_port.clone();
            thread::spawn(move || {
                let (mut rng, mut packet) =
                    (fastrand::Rng::with_seed(seed ^ from as u64), [0; MTU]);
                while let Ok(length) = ports[from].recv(&mut packet) {
                    let destination =
                        IpAddr::from([packet[16], packet[17], packet[18], packet[19]]);
                    match (0..=TEST).find(|to| address(*to) == destination) {
                        Some(to) if from == TEST || to == TEST => {
                            drop(ports[to].send(&packet[..length]))
                        }
                        // The protocol, and the destination port after a header without options.
                        _ if packet[9] == UDP
                            && packet[22..24] == blocked.load(Ordering::Relaxed).to_be_bytes() => {}
                        Some(to) if rng.u8(..100) >= loss[from][to].load(Ordering::Relaxed) => {
                            drop(queue.try_send((
                                Instant::now() + delay,
                                to,
                                packet[..length].to_vec(),
                            )));
                        }
                        _ => {}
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
         ip link set wan mtu {MTU} up",
        address(port)
    ));
    if let Some(region) = REGIONS.get(port) {
        ip(&["netns", "add", region])?;
        ip(&["link", "set", "wan", "netns", region])?;
        shell = in_namespace(port, &shell);
    }
    stdout_of(&mut shell)?;
    Ok(device)
}
