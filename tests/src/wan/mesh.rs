//! An emulated WAN between processes that all know each other under the same addresses.
//!
//! The mesh listens at those addresses. It finds out which process has sent a datagram, and gives each pair of a sender
//! and a port its own [`UdpWan`].

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU32, Ordering},
    },
};

use anyhow::Result;

use super::{
    Conditions, Gate, UdpWan, Volume,
    model::Directions,
    queue::{ReceiveBuffer, Socket},
    udp::{lock, spawn},
};

/// A UDP port of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    Hub,
    /// For the nodes of its own region.
    Relay,
}

/// The network. Its threads stop when it and all its hosts have been dropped.
#[derive(Debug)]
pub struct Mesh(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    seed: u64,
    hosts: Vec<HostState>,
    gates: HashMap<(usize, Port), Gate>,
    /// Pairs of a sender and a receiver.
    cuts: HashSet<(usize, usize)>,
    paths: HashMap<Route, UdpWan>,
    /// The owner of each source port. Any start of a process empties it.
    senders: HashMap<u16, Option<usize>>,
    pids: Vec<u32>,
}

#[derive(Debug)]
struct HostState {
    region: String,
    pid: Arc<AtomicU32>,
    uplink: Directions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Route {
    /// `None` for a process that is not a host, such as a command.
    from: Option<usize>,
    to: usize,
    port: Port,
}

impl Mesh {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            seed,
            ..State::default()
        })))
    }

    /// Adds the process whose current id is in `pid`.
    pub fn add(&self, region: &str, pid: Arc<AtomicU32>, uplink: Conditions) -> Host {
        let hosts = &mut lock(&self.0).hosts;
        hosts.push(HostState {
            region: region.to_owned(),
            pid,
            uplink: [uplink; 2],
        });
        Host {
            state: self.0.clone(),
            index: hosts.len() - 1,
            conditions: uplink,
        }
    }
}

/// One process's place in a [`Mesh`]. Its uplink is its way to all hubs. Within a region, only the uplink's gate applies.
#[derive(Debug)]
pub struct Host {
    state: Arc<Mutex<State>>,
    index: usize,
    /// The uplink's conditions at the start.
    pub conditions: Conditions,
}

impl Host {
    /// Forwards the datagrams for `public` to `private`, where the process listens.
    pub fn expose(&self, port: Port, public: SocketAddr, private: SocketAddr) -> Result<()> {
        let listener = Arc::new(Socket::bind_to(public)?);
        let state = Arc::downgrade(&self.state);
        let to = self.index;
        spawn("wan-in", move || {
            dispatch(&state, &listener, (to, port), private)
        })
    }

    pub fn set_uplink(&self, both: Conditions) {
        self.set_uplink_directions(both, both);
    }

    pub fn set_uplink_directions(&self, up: Conditions, down: Conditions) {
        self.change(|state| state.hosts[self.index].uplink = [up, down]);
    }

    pub fn restore_uplink(&self) {
        self.set_uplink(self.conditions);
    }

    /// Opens or blocks the uplink, and keeps its other conditions.
    pub fn gate_uplink(&self, gate: Gate) {
        self.change(|state| {
            for direction in &mut state.hosts[self.index].uplink {
                direction.gate = gate;
            }
        });
    }

    /// Opens or blocks one of its own ports for everyone.
    pub fn gate(&self, port: Port, gate: Gate) {
        self.change(|state| _ = state.gates.insert((self.index, port), gate));
    }

    /// Sets whether its datagrams to `other` are dropped.
    pub fn cut_towards(&self, other: &Self, is_cut: bool) {
        let pair = (self.index, other.index);
        self.change(|state| {
            if is_cut {
                _ = state.cuts.insert(pair);
            } else {
                _ = state.cuts.remove(&pair);
            }
        });
    }

    /// Like [`Self::cut_towards`], for both directions.
    pub fn cut(&self, other: &Self, is_cut: bool) {
        self.cut_towards(other, is_cut);
        other.cut_towards(self, is_cut);
    }

    /// Returns what the hubs have sent on its uplink so far.
    pub fn received(&self) -> Volume {
        let state = lock(&self.state);
        let paths = state.paths.iter();
        paths
            .filter(|(route, _)| route.from == Some(self.index) && route.port == Port::Hub)
            .fold(Volume::default(), |sum, (_, path)| {
                sum + path.reverse().sent
            })
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        for (route, path) in &state.paths {
            let [forward, reverse] = state.conditions(*route);
            path.set_directions(forward, reverse);
        }
    }
}

impl State {
    fn conditions(&self, Route { from, to, port }: Route) -> Directions {
        let mut both = Directions::default();
        if let Some(from) = from {
            let sender = &self.hosts[from];
            if port == Port::Hub {
                both = sender.uplink;
            }
            for (direction, pair) in both.iter_mut().zip([(from, to), (to, from)]) {
                if sender.region == self.hosts[to].region {
                    *direction = Conditions::default().with_gate(direction.gate);
                }
                if self.cuts.contains(&pair) {
                    direction.gate = Gate::Blackhole;
                }
            }
        }
        match self.gates.get(&(to, port)) {
            None | Some(Gate::Open) => both,
            Some(gate) => both.map(|direction| direction.with_gate(*gate)),
        }
    }

    /// Returns the value for [`Route::from`], or `None` if no process has this port any more.
    fn sender(&mut self, port: u16) -> Option<Option<usize>> {
        let pids = self
            .hosts
            .iter()
            .map(|host| host.pid.load(Ordering::Acquire));
        if !pids.clone().eq(self.pids.iter().copied()) {
            self.pids = pids.collect();
            self.senders.clear();
        }
        if let Entry::Vacant(unknown) = self.senders.entry(port) {
            // A listing can miss a socket while others are being closed.
            let socket = (0..3).find_map(|_| socket_at(port))?;
            unknown.insert(self.pids.iter().position(|pid| {
                let open = fs::read_dir(format!("/proc/{pid}/fd"));
                let mut files = open.into_iter().flatten().flatten();
                files.any(|file| fs::read_link(file.path()).is_ok_and(|name| name == socket))
            }));
        }
        self.senders.get(&port).copied()
    }
}

fn dispatch(
    mesh: &Weak<Mutex<State>>,
    listener: &Arc<Socket>,
    (to, port): (usize, Port),
    server: SocketAddr,
) {
    let mut buffer = ReceiveBuffer::default();
    loop {
        let received = listener.receive(&mut buffer);
        let Some(shared) = mesh.upgrade() else { return };
        let Some(batch) = received else { continue };
        let mut state = lock(&shared);
        let Some(from) = state.sender(batch.from.port()) else {
            continue;
        };
        let route = Route { from, to, port };
        if !state.paths.contains_key(&route) {
            let seed = state.seed.wrapping_add(state.paths.len() as u64);
            let path = UdpWan::behind(listener.clone(), server, seed).expect("threads can start");
            let [forward, reverse] = state.conditions(route);
            path.set_directions(forward, reverse);
            state.paths.insert(route, path);
        }
        state.paths[&route].accept(&batch);
    }
}

/// Returns the name that the UDP socket with this port has in `/proc/PID/fd`.
fn socket_at(port: u16) -> Option<PathBuf> {
    let suffix = format!(":{port:04X}");
    ["/proc/net/udp6", "/proc/net/udp"]
        .iter()
        .find_map(|table| {
            fs::read_to_string(table).ok()?.lines().find_map(|row| {
                let mut columns = row.split_whitespace();
                columns.nth(1).filter(|local| local.ends_with(&suffix))?;
                Some(format!("socket:[{}]", columns.nth(7)?).into())
            })
        })
}
