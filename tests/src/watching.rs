//! The client side of an etcd watch stream.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::{
    etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use tonic::Code;

pub use crate::request::prefix_end;
use crate::{client::Client, stream::GrpcStream};

#[derive(Debug)]
pub struct WatchStream {
    pub stream: GrpcStream<WatchRequest, WatchResponse>,
}

impl WatchStream {
    /// Opens a stream without any watch.
    pub fn open(client: &Client) -> Self {
        Self {
            stream: client.stream("/etcdserverpb.Watch/Watch"),
        }
    }

    /// Opens a stream and creates one watch on it.
    pub async fn start(
        client: &Client,
        request: WatchCreateRequest,
    ) -> Result<(Self, WatchResponse)> {
        let mut watching = Self::open(client);
        let created = watching.create_and_confirm(request).await?;
        Ok((watching, created))
    }

    /// Sends a create request without waiting for the response.
    pub fn create(&mut self, request: WatchCreateRequest) {
        self.stream.send(WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request)),
        });
    }

    /// Creates a watch and returns the confirmation. Fails if the server rejects it.
    pub async fn create_and_confirm(
        &mut self,
        request: WatchCreateRequest,
    ) -> Result<WatchResponse> {
        self.create(request);
        let response = self.next().await?;
        ensure!(
            response.created && !response.canceled,
            "the watch was not created: {response:?}"
        );
        Ok(response)
    }

    pub fn cancel(&mut self, watch_id: i64) {
        let cancel = WatchCancelRequest { watch_id };
        self.stream.send(WatchRequest {
            request_union: Some(RequestUnion::CancelRequest(cancel)),
        });
    }

    pub fn request_progress(&mut self) {
        let progress = WatchProgressRequest {};
        self.stream.send(WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(progress)),
        });
    }

    pub async fn next(&mut self) -> Result<WatchResponse> {
        self.stream.next().await
    }

    /// Returns the next response that has events. Fails if a watch is cancelled.
    pub async fn batch(&mut self) -> Result<WatchResponse> {
        loop {
            let response = self.next().await?;
            ensure!(!response.canceled, "the watch was cancelled: {response:?}");
            if !response.events.is_empty() {
                return Ok(response);
            }
        }
    }

    /// Returns the next `n` events. Fails if the last response has more.
    pub async fn events(&mut self, n: usize) -> Result<Vec<Event>> {
        let mut events = Vec::new();
        while events.len() < n {
            events.extend(self.batch().await?.events);
        }
        ensure!(
            events.len() == n,
            "{} events, expected {n}: {events:?}",
            events.len()
        );
        Ok(events)
    }

    /// Waits for the end of the stream and returns its status.
    pub async fn wait_for_end(&mut self, timeout: Duration) -> Result<(Code, String)> {
        self.stream.wait_for_end(timeout).await
    }
}

pub fn of_key(key: impl Into<Bytes>) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        ..Default::default()
    }
}

pub fn of_prefix(prefix: &Bytes) -> WatchCreateRequest {
    WatchCreateRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        ..Default::default()
    }
}
