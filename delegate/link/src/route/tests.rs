//! Tests a machine's TCP port on real sockets: which callers it serves, which connections it passes on, and which it evicts.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use aws_lc_rs::digest::{SHA256, digest};
use meridian_runtime::{TaskGroup, connect::Stream};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use super::{
    header::{Header, Origin, Reply},
    port::{STRANGERS_MAX, accepted_origin},
    *,
};
use crate::{
    pool::{Eviction, Pool},
    testing::{LinkPair, TIMEOUT, node},
};

const MACHINES: [(&str, &str, PeerKind); 6] = [
    ("us", "hub-1", PeerKind::Hub),
    ("us", "hub-2", PeerKind::Hub),
    ("eu", "hub-1", PeerKind::Hub),
    ("ap", "witness", PeerKind::Witness),
    ("sa", "near", PeerKind::Gateway),
    ("sa", "far", PeerKind::Gateway),
];
const HOME: usize = 0;
const SIBLING: usize = 1;
const STANDBY: usize = 2;
const WITNESS: usize = 3;
const NEAR: usize = 4;
const FAR: usize = 5;

const TICKET: &[u8] = b"valid";

struct PlainSigner(Vec<u8>);

impl Signer for PlainSigner {
    fn sign(&self, message: &[u8]) -> String {
        [&self.0, message].concat().escape_ascii().to_string()
    }

    fn verify(&self, key: &[u8], message: &[u8], signature: &str) -> bool {
        Self(key.to_vec()).sign(message) == signature
    }
}

struct Machines {
    peers: Vec<Peer>,
    routers: Vec<Arc<Router>>,
    tasks: TaskGroup,
    /// Sockets that keep other tests from taking the machines' ports.
    _reserved: Vec<TcpSocket>,
}

impl Machines {
    /// Starts all machines except those in `stopped`. Each machine answers a request to the installation service with
    /// whether the connection has a proven source address.
    fn start(stopped: &[usize]) -> Self {
        let reserved: Vec<_> = MACHINES.iter().map(|_| reserve_port()).collect();
        let mut peers = Vec::new();
        for ((region, name, kind), socket) in MACHINES.into_iter().zip(&reserved) {
            peers.push(Peer {
                name: node(region, name),
                kind,
                host: "127.0.0.1".to_owned(),
                port: socket.local_addr().unwrap().port() - u16::from(kind == PeerKind::Gateway),
                placeholder: None,
                site_address: None,
                key: vec![peers.len() as u8],
                is_active: true,
            });
        }
        let machines = Self {
            routers: peers.iter().map(|_| Arc::default()).collect(),
            peers,
            tasks: TaskGroup::root("test"),
            _reserved: reserved,
        };
        machines.publish();
        for (index, router) in machines.routers.iter().enumerate() {
            if !stopped.contains(&index) {
                open_port(router, machines.address(index), &machines.tasks).unwrap();
            }
            tokio::spawn(answer_with_source(router.accept(Service::Installation)));
        }
        machines
    }

    fn publish(&self) {
        for (index, router) in self.routers.iter().enumerate() {
            let mut others = self.peers.clone();
            let me = others.remove(index);
            router.set_routes(Routes {
                signer: Arc::new(PlainSigner(me.key.clone())),
                me,
                listen: Ipv4Addr::LOCALHOST.into(),
                others,
                tokens: vec![digest(&SHA256, TICKET).as_ref().to_vec()],
            });
        }
    }

    fn address(&self, index: usize) -> SocketAddr {
        self.peers[index].address().parse().unwrap()
    }

    /// Returns a header that asks for any path, and is signed for `receiver`.
    fn header(&self, sender: usize, receiver: usize, target: usize, service: Service) -> Header {
        let mut header = Header {
            service: service.into(),
            target: self.peers[target].name.clone(),
            hops: u32::MAX,
            sender: self.peers[sender].name.clone(),
            ..Header::default()
        };
        let message = header.signed_part(&self.peers[receiver].receiver());
        header.signature = PlainSigner(self.peers[sender].key.clone()).sign(&message);
        header
    }

    async fn send(&self, receiver: usize, header: &Header) -> Reply {
        let mut stream = TcpStream::connect(self.address(receiver)).await.unwrap();
        stream.write_all(&header.to_bytes()).await.unwrap();
        Reply::try_from(i32::from(stream.read_u8().await.unwrap())).unwrap()
    }

    async fn open(&self, from: usize, to: usize) -> Stream {
        let address = self.peers[to].address();
        self.routers[from]
            .open(&address, Service::Installation)
            .await
            .unwrap()
    }
}

fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket
}

async fn answer_with_source(mut connections: tokio::sync::mpsc::Receiver<Incoming>) {
    while let Some(incoming) = connections.recv().await {
        let answer = u8::from(incoming.source().is_some());
        tokio::spawn(incoming.serve(move |mut stream| async move {
            while stream.read_u8().await.is_ok() && stream.write_u8(answer).await.is_ok() {}
        }));
    }
}

async fn has_source(stream: &mut Stream) -> bool {
    stream.write_u8(0).await.unwrap();
    timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap() == 1
}

#[tokio::test]
async fn port_passes_on_only_what_the_caller_needs() {
    use Reply::{Accepted, Forbidden, NotRunning, PassedOn};
    use Service::{ArbiterClient, ArbiterPeer, Hub, Installation};
    let machines = Machines::start(&[]);
    for case @ (sender, receiver, target, service, signed, unsigned) in [
        (FAR, HOME, HOME, Installation, Accepted, Accepted),
        (FAR, SIBLING, HOME, Installation, PassedOn, PassedOn),
        (FAR, STANDBY, HOME, Installation, PassedOn, Forbidden),
        (FAR, WITNESS, HOME, Installation, PassedOn, Forbidden),
        (FAR, NEAR, HOME, Installation, PassedOn, Forbidden),
        (STANDBY, NEAR, HOME, Installation, Forbidden, Forbidden),
        (FAR, HOME, NEAR, Installation, Forbidden, Forbidden),
        (FAR, SIBLING, HOME, Hub, NotRunning, Forbidden),
        (WITNESS, SIBLING, HOME, ArbiterPeer, PassedOn, Forbidden),
        (FAR, HOME, HOME, ArbiterClient, Forbidden, Forbidden),
        (FAR, STANDBY, HOME, ArbiterPeer, Forbidden, Forbidden),
    ] {
        let header = machines.header(sender, receiver, target, service);
        assert_eq!(machines.send(receiver, &header).await, signed, "{case:?}");
        // Another machine replays what it has received.
        let replayed = machines.header(sender, FAR, target, service);
        assert_eq!(
            machines.send(receiver, &replayed).await,
            unsigned,
            "{case:?}"
        );
    }
}

#[tokio::test]
async fn connection_that_was_passed_on_proves_no_address() {
    let mut machines = Machines::start(&[]);
    assert!(has_source(&mut machines.open(FAR, HOME).await).await);
    machines.peers[HOME].site_address = Some(machines.peers[SIBLING].address());
    machines.publish();
    assert!(!has_source(&mut machines.open(FAR, HOME).await).await);
}

#[test]
fn origin_encoding_is_stable() {
    let name = node("eu", "gw-1");
    for (origin, wire) in [
        (Origin::Own, None),
        (Origin::Machine(name.clone()), Some(name)),
        (Origin::Stranger, Some(node("", ""))),
    ] {
        assert_eq!(origin.to_wire(), wire);
        let header = Header {
            origin: wire,
            ..Header::default()
        };
        assert_eq!(header.origin(), origin);
    }
}

#[tokio::test]
async fn only_an_active_hub_can_name_the_origin_of_a_connection() {
    let mut peers = Machines::start(&[]).peers;
    peers[SIBLING].is_active = false;
    let named = |index: usize| Origin::Machine(peers[index].name.clone());
    assert_eq!(accepted_origin(Some(&peers[HOME]), named(FAR)), named(FAR));
    assert_eq!(
        accepted_origin(Some(&peers[HOME]), Origin::Own),
        named(HOME)
    );
    for claimed in [Origin::Own, named(FAR), Origin::Stranger] {
        assert_eq!(accepted_origin(None, claimed.clone()), Origin::Stranger);
        for sender in [SIBLING, WITNESS, NEAR] {
            let origin = accepted_origin(Some(&peers[sender]), claimed.clone());
            assert_eq!(origin, named(sender));
        }
    }
}

#[tokio::test]
async fn stranger_that_was_passed_on_is_still_a_stranger() {
    let machines = Machines::start(&[]);
    let mut connections = machines.routers[HOME].accept(Service::Installation);
    for is_signed in [true, false] {
        let mut header = machines.header(FAR, SIBLING, HOME, Service::Installation);
        if !is_signed {
            header.signature.clear();
        }
        let mut stream = TcpStream::connect(machines.address(SIBLING)).await.unwrap();
        stream.write_all(&header.to_bytes()).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), Reply::PassedOn as u8);
        stream.write_u8(0).await.unwrap();
        let incoming = timeout(TIMEOUT, connections.recv()).await.unwrap().unwrap();
        assert_eq!(incoming.is_stranger(), !is_signed);
    }
}

#[tokio::test]
async fn strangers_displace_only_each_other() {
    let machines = Machines::start(&[]);
    let mut earlier = machines.open(FAR, HOME).await;
    has_source(&mut earlier).await;
    let mut strangers = Vec::new();
    for _ in 0..=STRANGERS_MAX {
        let mut stream = TcpStream::connect(machines.address(HOME)).await.unwrap();
        stream.write_u8(0x16).await.unwrap();
        stream.read_u8().await.unwrap();
        strangers.push(stream);
    }
    assert!(
        timeout(TIMEOUT, strangers[0].read_u8())
            .await
            .unwrap()
            .is_err()
    );
    has_source(&mut earlier).await;
    has_source(&mut machines.open(STANDBY, HOME).await).await;
}

#[tokio::test]
async fn strangers_displace_no_caller_with_a_token() {
    // Strangers that send nothing, and those that begin TLS.
    for greeting in [&[][..], &[0x16]] {
        let machines = Machines::start(&[]);
        let address = machines.address(HOME);
        let join = async |ticket: &[u8]| {
            let router = Router::default();
            router.set_ticket(ticket.to_vec());
            let stream = router
                .open(&address.to_string(), Service::Installation)
                .await;
            let mut stream = stream.unwrap();
            has_source(&mut stream).await;
            stream
        };
        let mut invited = join(TICKET).await;
        let mut forger = join(b"guessed").await;
        // A load balancer has connected, and the caller's header is still on its way.
        let mut distant = TcpStream::connect(address).await.unwrap();

        let mut strangers = Vec::new();
        for _ in 0..STRANGERS_MAX + 1 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(greeting).await.unwrap();
            stream.read_exact(&mut greeting.to_vec()).await.unwrap();
            strangers.push(stream);
        }
        // The port accepts connections in order, so after this call it has accepted all the strangers.
        join(TICKET).await;

        let header = Header {
            ticket: TICKET.to_vec(),
            ..Header::default()
        };
        distant.write_all(&header.to_bytes()).await.unwrap();
        has_source(&mut (Box::new(distant) as Stream)).await;
        has_source(&mut invited).await;
        if !greeting.is_empty() {
            assert!(timeout(TIMEOUT, forger.read_u8()).await.unwrap().is_err());
        }
    }
}

#[tokio::test]
async fn connection_whose_caller_has_left_is_not_served() {
    let machines = Machines::start(&[]);
    for target in [HOME, SIBLING, STANDBY] {
        // The port runs on this thread, so the connection has already ended when the port accepts it.
        let mut stream = std::net::TcpStream::connect(machines.address(HOME)).unwrap();
        let header = machines.header(FAR, HOME, target, Service::Installation);
        std::io::Write::write_all(&mut stream, &header.to_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        stream.set_nonblocking(true).unwrap();
        let reply = TcpStream::from_std(stream).unwrap().read_u8().await;
        assert!(reply.is_err(), "{reply:?}");
    }
}

#[tokio::test]
async fn silent_machine_gets_one_attempt_per_dial() {
    let mut machines = Machines::start(&[]);
    let stalled = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    stalled.set_nonblocking(true).unwrap();
    for index in [HOME, SIBLING] {
        machines.peers[index].site_address = Some(stalled.local_addr().unwrap().to_string());
    }
    machines.publish();
    let address = machines.peers[HOME].address_of(Service::ArbiterPeer);
    let attempts = async || {
        let target = machines.routers[STANDBY].target(&address, Service::ArbiterPeer);
        assert!(target.unwrap().connect().await.is_err());
        stalled.incoming().map_while(Result::ok).count()
    };
    assert!(attempts().await > 1);
    assert_eq!(attempts().await, 1);
}

#[test]
fn machine_with_the_most_connections_loses_its_newest() {
    let pool = Pool::new(3, Eviction::Newest);
    let slots =
        ["greedy", "greedy", "greedy", "modest", "greedy"].map(|owner| pool.take(owner.into()));
    let evicted = slots.each_ref().map(|slot| slot.evicted.is_cancelled());
    assert_eq!(evicted, [false, false, true, false, true]);
}

#[tokio::test]
async fn node_with_a_link_reaches_the_installation_without_tcp() {
    let machines = Machines::start(&[HOME]);
    let pair = LinkPair::new().await;
    machines.routers[FAR].set_hub(Some(&pair.link), &machines.tasks);
    let serve = async {
        let (_, send, recv) = pair.accepted.accept().await.unwrap();
        machines.routers[HOME]
            .serve_tunnel(&pair.accepted, send, recv)
            .await;
    };
    let ask = async { has_source(&mut machines.open(FAR, HOME).await).await };
    assert_eq!(tokio::join!(serve, ask), ((), false));
}

#[tokio::test]
async fn check_names_the_direction_and_the_address_that_fail() {
    let mut machines = Machines::start(&[WITNESS]);
    let closed = machines.peers[WITNESS].address();
    machines.peers[HOME].site_address = Some(closed.clone());
    machines.publish();
    let results = machines.routers[HOME].check_paths(true).await;
    let [(_, Ok(_)), (_, Err(back)), (_, Err(forth))] = &results[..] else {
        panic!("{results:?}");
    };
    assert_eq!(
        *back,
        format!("eu/hub-1 cannot reach this machine at TCP {closed}")
    );
    assert!(forth.starts_with(&format!(
        "this machine cannot reach ap/witness at TCP {closed}"
    )));
    // Only the machine's own refusal shows that its node is stopped.
    let standby = &machines.routers[STANDBY];
    assert!(standby.is_stopped(&closed).await);
    assert!(!standby.is_stopped(&machines.peers[HOME].address()).await);
}

#[tokio::test]
async fn proxy_needs_its_password_and_leads_only_to_the_arbiter() {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let mut machines = Machines::start(&[]);
    machines.peers[STANDBY].placeholder = "100::1".parse().ok();
    machines.publish();
    let port = machines.peers[STANDBY].port + Service::ArbiterPeer.offset();
    let url = open_proxy(&machines.routers[HOME], &machines.tasks).unwrap();
    let (login, proxy) = url["http://".len()..].split_once('@').unwrap();
    let member = machines.peers[WITNESS].address_of(Service::ArbiterPeer);
    for (login, target, status) in [
        (login, &*member, "200"),
        (login, &format!("[100::1]:{port}"), "200"),
        ("etcd:guess", &member, "403"),
        (login, "127.0.0.1:22", "403"),
    ] {
        let login = STANDARD.encode(login);
        let request =
            format!("CONNECT {target} HTTP/1.1\r\nProxy-Authorization: Basic {login}\r\n\r\n");
        let mut stream = TcpStream::connect(proxy).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start).await.unwrap();
        assert!(start.ends_with(status.as_bytes()), "{request}");
    }
}

#[tokio::test]
async fn machine_reaches_its_own_ports_without_its_address() {
    use meridian_runtime::connect::Connector;
    let machines = Machines::start(&[]);
    // The host name contains a space, so that no DNS query is sent for it.
    let me = Peer {
        host: "behind NAT".to_owned(),
        ..machines.peers[HOME].clone()
    };
    let address = me.address();
    let router = &machines.routers[HOME];
    router.set_routes(Routes {
        signer: Arc::new(PlainSigner(me.key.clone())),
        me,
        listen: Ipv4Addr::UNSPECIFIED.into(),
        others: Vec::new(),
        tokens: Vec::new(),
    });
    router.connect(&address).await.unwrap();
    router.open(&address, Service::Installation).await.unwrap();
}
