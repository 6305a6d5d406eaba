//! Goal: documents pass a link whole, large ones too. Method: a link on loopback.

use super::*;
use crate::{
    link::StreamKind,
    testing::{LinkPair, node},
};

#[tokio::test]
async fn large_and_missing_documents_are_transferred() {
    let pair = LinkPair::new().await;
    let documents = vec![
        NodeDocument {
            node: node("eu", "gw-1"),
            document: Ok("{}".to_owned()),
        },
        NodeDocument {
            node: node("us", "hub-1"),
            // A thousand links of a hub.
            document: Ok("x".repeat(400 << 10)),
        },
        NodeDocument {
            node: node("us", "hub-2"),
            document: Err("no answer".to_owned()),
        },
    ];
    let (mut send, mut recv) = pair.link.open(StreamKind::StatusAll).await.unwrap();
    send.open_and_finish().await.unwrap();
    let (_, response, _request) = pair.accepted.accept().await.unwrap();
    let (read, ()) = tokio::join!(recv_documents(&mut recv), send_documents(response, documents.clone()));
    assert_eq!(read.unwrap(), documents);
}
