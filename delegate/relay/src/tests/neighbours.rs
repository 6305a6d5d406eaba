//! Tests the message channels between the nodes of one region, which must open and reopen without a hub.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_link::testing::TIMEOUT;
use tokio::{sync::mpsc::Receiver, time::timeout};

use super::fixture::{Fixture, Node};
use crate::NeighbourChannel;

fn start(
    fixture: &Fixture,
    name: &str,
    hubs: &[&str],
    seeds: Vec<String>,
) -> (Node, Receiver<NeighbourChannel>) {
    let node = fixture.node("eu", name, hubs);
    let channels = node.node.take_neighbour_channels().unwrap();
    node.node.link_neighbours(seeds);
    (node, channels)
}

/// Waits for open channels to `count` nodes.
async fn accept(
    channels: &mut Receiver<NeighbourChannel>,
    count: usize,
) -> BTreeMap<String, NeighbourChannel> {
    let mut open = BTreeMap::new();
    while open.len() < count {
        let channel = timeout(TIMEOUT, channels.recv()).await.unwrap().unwrap();
        open.insert(channel.name.clone(), channel);
    }
    open
}

async fn receive(channel: &mut NeighbourChannel) -> Option<Bytes> {
    timeout(TIMEOUT, channel.incoming.recv()).await.unwrap()
}

#[tokio::test]
async fn channels_carry_messages_and_return_without_a_hub() {
    let fixture = Fixture::new().await;
    let hub = fixture.hub("hub-1").await;
    let hubs = [hub.address.as_str()];
    let silent = fixture.node("eu", "no-channels", &hubs);
    silent.node.link_neighbours(Vec::new());
    let (a, mut at_a) = start(&fixture, "a", &hubs, Vec::new());
    let (b, mut at_b) = start(&fixture, "b", &hubs, Vec::new());
    let mut to_b = accept(&mut at_a, 1).await.remove("b").unwrap();
    let mut to_a = accept(&mut at_b, 1).await.remove("a").unwrap();
    let messages = [Bytes::new(), vec![7; 1 << 20].into(), "last".into()];
    for message in &messages {
        to_b.outgoing.send(message.clone()).await.unwrap();
        to_a.outgoing.send(message.clone()).await.unwrap();
    }
    for message in messages {
        assert!(receive(&mut to_a).await.as_ref() == Some(&message));
        assert!(receive(&mut to_b).await == Some(message));
    }

    hub.stop().await;
    drop(to_b.incoming);
    assert_eq!(receive(&mut to_a).await, None);
    timeout(TIMEOUT, to_b.outgoing.closed()).await.unwrap();
    let mut to_b = accept(&mut at_a, 1).await.remove("b").unwrap();

    // One address of any node is enough to find all.
    let (_c, mut at_c) = start(&fixture, "c", &[], vec![silent.address()]);
    let of_c = accept(&mut at_c, 2).await;
    assert_eq!(of_c.keys().collect::<Vec<_>>(), ["a", "b"]);
    b.stop().await;
    assert_eq!(receive(&mut to_b).await, None);
    a.stop().await;
    fixture.stop().await;
}
