//! A UDP proxy on loopback that simulates a WAN by delaying datagrams in both directions.
//!
//! It preserves their order, and drops them only if they are too large or a queue is full.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use meridian_runtime::TaskGroup;
use tokio::{
    net::UdpSocket,
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

pub(super) const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// An Ethernet frame without the IPv4 and UDP headers.
const DATAGRAM_BYTES_MAX: usize = 1500 - 20 - 8;
/// Enough to queue 250 ms of traffic at 1 Gbit/s.
const QUEUE_DATAGRAMS_MAX: usize = 31_250_000 / DATAGRAM_BYTES_MAX;
/// Each attempt to open a link is a new client.
const CLIENTS_MAX: usize = 1024;
/// Idle clients are dropped after this long. An open link is never idle, because it sends keepalives.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// When a datagram is due, and its payload.
type Datagram = (Instant, Vec<u8>);

/// Forwards from `listen` to `target` until `tasks` stop. Returns the bound address.
pub(super) async fn start(
    listen: SocketAddr,
    target: SocketAddr,
    delay: Duration,
    tasks: &TaskGroup,
) -> io::Result<SocketAddr> {
    let front = Arc::new(UdpSocket::bind(listen).await?);
    let address = front.local_addr()?;
    let group = tasks.clone();
    let stop = tasks.token();
    tasks.spawn_permanent("wan", async move {
        let mut clients: HashMap<SocketAddr, mpsc::Sender<Datagram>> = HashMap::new();
        while let Some((from, datagram)) = stop.run_until_cancelled(receive(&front, delay)).await {
            clients.retain(|_, queue| !queue.is_closed());
            if !clients.contains_key(&from) && clients.len() < CLIENTS_MAX {
                let (queue, outbound) = mpsc::channel(QUEUE_DATAGRAMS_MAX);
                clients.insert(from, queue);
                let task = serve_client(front.clone(), from, target, outbound, delay);
                let task = stop.clone().run_until_cancelled_owned(task);
                group.spawn("wan-client", async { drop(task.await) });
            }
            if let Some(queue) = clients.get(&from) {
                let _ = queue.try_send(datagram);
            }
        }
    });
    Ok(address)
}

/// Each client has its own socket towards the target, so that responses can be routed back.
async fn serve_client(
    front: Arc<UdpSocket>,
    client: SocketAddr,
    target: SocketAddr,
    outbound: mpsc::Receiver<Datagram>,
    delay: Duration,
) -> io::Result<()> {
    let back = UdpSocket::bind(ANY_PORT).await?;
    let (queue, inbound) = mpsc::channel(QUEUE_DATAGRAMS_MAX);
    let responses = async {
        loop {
            let _ = queue.try_send(receive(&back, delay).await.1);
        }
    };
    tokio::select! {
        () = deliver(outbound, &back, target) => Ok(()),
        () = deliver(inbound, &front, client) => Ok(()),
        never = responses => never,
    }
}

async fn receive(socket: &UdpSocket, delay: Duration) -> (SocketAddr, Datagram) {
    let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
    loop {
        if let Ok((length @ ..=DATAGRAM_BYTES_MAX, from)) = socket.recv_from(&mut buffer).await {
            return (from, (Instant::now() + delay, buffer[..length].to_vec()));
        }
    }
}

async fn deliver(mut queue: mpsc::Receiver<Datagram>, socket: &UdpSocket, to: SocketAddr) {
    while let Ok(Some((due, payload))) = timeout(IDLE_TIMEOUT, queue.recv()).await {
        sleep_until(due).await;
        let _ = socket.send_to(&payload, to).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn datagrams_are_delayed_in_order_in_both_directions() {
        let tasks = TaskGroup::root("test");
        let delay = Duration::from_millis(40);
        let client = UdpSocket::bind(ANY_PORT).await.unwrap();
        let server = UdpSocket::bind(ANY_PORT).await.unwrap();
        let mut to = start(ANY_PORT, server.local_addr().unwrap(), delay, &tasks)
            .await
            .unwrap();
        for (sender, receiver) in [(&client, &server), (&server, &client)] {
            let sent = Instant::now();
            sender
                .send_to(&[99; DATAGRAM_BYTES_MAX + 1], to)
                .await
                .unwrap();
            for n in 0..20 {
                sender.send_to(&[n], to).await.unwrap();
            }
            for n in 0..20 {
                let mut buffer = [0];
                to = timeout(IDLE_TIMEOUT, receiver.recv_from(&mut buffer))
                    .await
                    .unwrap()
                    .unwrap()
                    .1;
                assert!(buffer == [n] && sent.elapsed() >= delay);
            }
        }
        assert!(tasks.stop(IDLE_TIMEOUT).await.is_clean());
    }
}
