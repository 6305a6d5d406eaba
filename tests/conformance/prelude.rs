//! The imports and fixtures that the cases share.

pub(crate) use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

pub(crate) use anyhow::{Context, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
pub(crate) use bytes::Bytes;
pub(crate) use http::{Method, StatusCode};
pub(crate) use meridian_etcd_api::{
    authpb::{Permission, permission},
    etcdserverpb::{
        alarm_request::AlarmAction,
        compare::{CompareResult, TargetUnion},
        range_request::{SortOrder, SortTarget},
        response_op::Response,
        watch_create_request::FilterType,
        *,
    },
    mvccpb::{Event, KeyValue, event::EventType},
    v3electionpb::*,
    v3lockpb::*,
};
pub(crate) use meridian_tests::{
    client::Client,
    cluster::PROGRESS_INTERVAL,
    expect,
    plain_http::{self, JsonLines},
    release::Version,
    request,
    stream::GrpcStream,
    target::Target,
    wait::{TIMEOUT, eventually, within},
    watching::{self, WatchStream},
};
pub(crate) use prost::Message;
pub(crate) use serde_json::{Value, json};
pub(crate) use tonic::Code;

pub(crate) use crate::runner::{CaseContext, Skipped, cases};

/// Puts the keys `a`, `b` and `c`, each with its name as the value. Returns the client.
pub(crate) async fn put_abc(ctx: &CaseContext) -> Result<Client> {
    let client = ctx.client()?;
    for name in ["a", "b", "c"] {
        client.write(ctx.key(name), name).await?;
    }
    Ok(client)
}

pub(crate) fn b64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}
