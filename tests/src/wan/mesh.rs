//! An emulated WAN between processes that all know each other under the same addresses.
//!
//! The mesh listens at those addresses. It finds out which process has sent a datagram, and gives each pair of a sender
//! and a port its own [`UdpWan`]. The links that use TCP get a [`TcpWan`] with the same conditions.

use std::{
    collections::{HashMap, HashSet},
    fs,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Result;
use prost::Message;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{
    Conditions, Gate, TcpWan, UdpWan, Volume,
    model::Directions,
    queue::{ReceiveBuffer, Socket},
    udp::{lock, spawn},
};

/// A source port that was silent for this long may belong to another process now.
const PORT_REUSE_DELAY: Duration = Duration::from_secs(1);

/// A port of a node.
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
    tcp_paths: HashMap<Route, TcpWan>,
    /// The owner of each source port, and its last use. Any start of a process empties it.
    senders: HashMap<u16, (Option<usize>, Instant)>,
    pids: Vec<u32>,
}

#[derive(Debug)]
struct HostState {
    region: String,
    name: String,
    is_exposed: bool,
    pid: Arc<AtomicU32>,
    uplink: Directions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Route {
    /// `None` for a process that is not a host, such as a command, and for TCP that carries no link.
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
    pub fn add(&self, region: &str, name: &str, pid: Arc<AtomicU32>, uplink: Conditions) -> Host {
        let hosts = &mut lock(&self.0).hosts;
        hosts.push(HostState {
            region: region.to_owned(),
            name: name.to_owned(),
            is_exposed: false,
            pid,
            uplink: [uplink; 2],
        });
        Host {
            state: self.0.clone(),
            index: hosts.len() - 1,
            conditions: uplink,
            listeners: JoinSet::new(),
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
    listeners: JoinSet<()>,
}

impl Host {
    /// Forwards the datagrams and connections for `public` to `private`, where the process listens.
    pub async fn expose(
        &mut self,
        port: Port,
        public: SocketAddr,
        private: SocketAddr,
    ) -> Result<()> {
        let state = Arc::downgrade(&self.state);
        let to = self.index;
        lock(&self.state).hosts[to].is_exposed = true;
        let listener = TcpListener::bind(public).await?;
        let mesh = state.clone();
        self.listeners.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(dispatch_tcp(mesh.clone(), client, (to, port), private));
            }
        });
        let listener = Arc::new(Socket::bind_to(public)?);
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
        let udp = state
            .paths
            .iter()
            .map(|(route, path)| (route, path.reverse()));
        let tcp = state
            .tcp_paths
            .iter()
            .map(|(route, path)| (route, path.reverse()));
        udp.chain(tcp)
            .filter(|(route, _)| route.from == Some(self.index) && route.port == Port::Hub)
            .fold(Volume::default(), |sum, (_, traffic)| sum + traffic.sent)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        for (route, path) in &state.tcp_paths {
            let [forward, reverse] = state.tcp_conditions(*route);
            path.set_directions(forward, reverse);
        }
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

    fn tcp_conditions(&self, route: Route) -> Directions {
        match route.from {
            Some(_) => self.conditions(route),
            None => Directions::default(),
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
        let owner = match self.senders.get(&port) {
            Some((owner, used)) if used.elapsed() < PORT_REUSE_DELAY => *owner,
            // The last datagram of a process can arrive after its end.
            former => self.owner_of(port).or(former.map(|(owner, _)| *owner))?,
        };
        self.senders.insert(port, (owner, Instant::now()));
        Some(owner)
    }

    fn owner_of(&self, port: u16) -> Option<Option<usize>> {
        // A listing can miss a socket while others are being closed.
        let socket = (0..3).find_map(|_| socket_at(port))?;
        Some(self.pids.iter().position(|pid| {
            let open = fs::read_dir(format!("/proc/{pid}/fd"));
            let mut files = open.into_iter().flatten().flatten();
            files.any(|file| fs::read_link(file.path()).is_ok_and(|name| name == socket))
        }))
    }
}

/// The fields that the emulator needs of the header with which a connection between machines starts.
#[derive(Message)]
struct Header {
    #[prost(int32, tag = "1")]
    service: i32,
    #[prost(message, required, tag = "4")]
    sender: Sender,
}

#[derive(Message)]
struct Sender {
    #[prost(string, tag = "1")]
    region: String,
    #[prost(string, tag = "2")]
    name: String,
}

/// Returns who has opened the connection, if that is for a link.
async fn link_sender(client: &TcpStream) -> Option<Sender> {
    let mut start = [0; 1024];
    let length = client.peek(&mut start).await.ok()?;
    let header = Header::decode(start[..length].strip_prefix(b"\0MR\x01")?.get(2..)?).ok()?;
    matches!(header.service, 1 | 2).then_some(header.sender)
}

async fn dispatch_tcp(
    mesh: Weak<Mutex<State>>,
    client: TcpStream,
    (to, port): (usize, Port),
    server: SocketAddr,
) -> Option<()> {
    let sender = link_sender(&client).await;
    let shared = mesh.upgrade()?;
    let mut state = lock(&shared);
    let mut from = None;
    if let Some(Sender { region, name }) = sender {
        // No fault applies to the way to a witness, so a link through it would escape them all.
        let is_sender =
            |host: &HostState| host.is_exposed && host.region == region && host.name == name;
        from = Some(state.hosts.iter().rposition(is_sender)?);
    }
    let route = Route { from, to, port };
    let [forward, reverse] = state.tcp_conditions(route);
    let seed = state
        .seed
        .wrapping_add(client.peer_addr().ok()?.port().into());
    let public = client.local_addr().ok()?;
    let path = (state.tcp_paths.entry(route)).or_insert_with(|| TcpWan::behind(public, server));
    path.set_directions(forward, reverse);
    path.accept(client, seed);
    Some(())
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
    ["/proc/net/udp", "/proc/net/udp6"]
        .iter()
        .find_map(|table| {
            fs::read_to_string(table).ok()?.lines().find_map(|row| {
                let mut columns = row.split_whitespace();
                columns.nth(1).filter(|local| local.ends_with(&suffix))?;
                Some(format!("socket:[{}]", columns.nth(7)?).into())
            })
        })
}
