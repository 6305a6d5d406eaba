//! The faults of all campaigns. A fault is an action on a target, and `World::inject` has the pairs that exist.

/// What happens to a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sends SIGKILL. Undoing the fault starts the process again.
    Kill,
    /// Sends SIGTERM, and waits until the process has exited.
    Terminate,
    /// Kills a machine, and empties its disk.
    Wipe,
    /// Removes a machine with `meridian leave`, which cannot be undone.
    Leave,
    /// Sends SIGSTOP. The sockets of the process stay open.
    Freeze,
    /// Restarts the targets one by one, and waits for each. A node shuts down in order, and a balancer is killed.
    Restart,
    /// Kills and starts a process several times, with short pauses.
    CrashLoop,
    /// Runs a spare mirror beside the first mirror.
    Duplicate,
    /// Asks an etcd leader to hand its role to another member.
    MoveLeader,
    /// Fills a machine's disk, or the disk with a node's log and state. For an etcd member, raises the NOSPACE alarm.
    FillDisk,
    /// Delays each `fsync` of a machine by this many milliseconds.
    SlowDisk(u16),
    /// Keeps a node from writing its log.
    BlockLog,
    /// Moves a node's wall clock by an offset in the notation of libfaketime.
    ShiftClock(&'static str),
    /// Drops all packets without notice, so that connections stall.
    Blackhole(Direction),
    /// Drops all packets, and closes the connections.
    Cut,
    /// Drops this percentage of the packets in both directions.
    LosePackets(u8),
}

/// The packets that a fault drops, seen from its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The packets that are sent to the target.
    Inbound,
    /// The packets that the target sends.
    Outbound,
    /// All packets.
    Both,
}

/// The kind of process or network path that a fault strikes.
///
/// [`Fault::indexes`] has the numbers of machines, unless a variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A node together with the etcd members that it runs.
    Machine,
    /// Only the `meridian` process of a machine.
    Node,
    /// Only the etcd members that a node runs. The node starts killed members again by itself.
    ManagedEtcd,
    /// Members of the external etcd cluster of this site. The indexes are those of the members.
    Member(usize),
    /// The indexes refer to `World::mirrors`.
    Mirror,
    /// The indexes refer to `World::direct_gateways`.
    DirectGateway,
    /// The process in `World::command`. It has no index.
    Command,
    /// The load balancer of a machine's region. While it is frozen, the region still reaches the others.
    Balancer,
    /// The names of all load balancers.
    Dns,
    /// The IP packets between the machines and [`Fault::peers`], or all other hosts if there are no peers.
    Host,
    /// Like [`Self::Host`], but a region's load balancer is on the same side as its machines.
    Region,
    /// The UDP packets that other regions send to a hub.
    HubPort,
    /// The emulated links between the machines and [`Fault::peers`].
    Links,
    /// A machine's emulated links to all hubs.
    Uplink,
    /// The emulated port at which a delegate serves its region.
    RelayPort,
    /// The S3 server in `World::bucket`. Its index is zero.
    Bucket,
    /// The server behind a proxy. The indexes refer to `World::proxies`.
    Proxy,
    /// A mirror's connections to the home. The indexes refer to `World::mirrors`.
    MirrorToHome,
    /// A mirror's connections to the standby. The indexes refer to `World::mirrors`.
    MirrorToStandby,
}

/// An action on some targets of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// What happens.
    pub action: Action,
    /// The kind of target.
    pub target: Target,
    /// The targets of that kind that are struck.
    pub indexes: Vec<usize>,
    /// The machines at the other end of a network path.
    pub peers: Vec<usize>,
}

impl Fault {
    /// Returns a fault without peers.
    pub fn new(action: Action, target: Target, indexes: impl Into<Vec<usize>>) -> Self {
        Self {
            action,
            target,
            indexes: indexes.into(),
            peers: Vec::new(),
        }
    }

    /// Sets [`Self::peers`].
    pub fn towards(self, peers: impl Into<Vec<usize>>) -> Self {
        Self {
            peers: peers.into(),
            ..self
        }
    }

    /// Returns the name under which a summary counts the fault.
    pub fn label(&self) -> String {
        let action = match self.action {
            Action::LosePackets(_) => "LosePackets".to_owned(),
            Action::SlowDisk(_) => "SlowDisk".to_owned(),
            action => format!("{action:?}"),
        };
        let scope = if self.indexes.len() > 1 {
            ", several"
        } else {
            ""
        };
        let peers = if self.peers.is_empty() {
            ""
        } else {
            ", towards some peers"
        };
        format!("{action} {:?}{scope}{peers}", self.target)
    }
}

impl Direction {
    pub(super) fn has_inbound(self) -> bool {
        self != Self::Outbound
    }

    pub(super) fn has_outbound(self) -> bool {
        self != Self::Inbound
    }
}

/// Deals kinds of fault in random order, so that each has had its round before any is repeated.
#[derive(Debug)]
pub struct Deck<T> {
    all: Vec<T>,
    left: Vec<T>,
}

impl<T: Clone> Deck<T> {
    /// Returns a deck of `cards`, which must not be empty.
    pub fn new(cards: Vec<T>) -> Self {
        Self {
            all: cards,
            left: Vec::new(),
        }
    }

    /// Takes a random card. A deck that is used up starts again with all cards.
    pub fn draw(&mut self, rng: &mut fastrand::Rng) -> T {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
        }
        self.left.swap_remove(rng.usize(..self.left.len()))
    }
}
