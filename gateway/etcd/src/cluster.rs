//! Presents the region's gateways as the members of the cluster.
//!
//! Clients that synchronise their endpoints take them from here; the home's own members would lead
//! them out of the region.
//!
//! Clients also expect the leader to be a listed member. So one gateway is the nominal leader: the
//! target of the last `MoveLeader`, or else the one with the lowest id. It has no special duties.

use std::net::IpAddr;

use bytes::Bytes;
use http::Uri;
use meridian_engine::{Mode, member_id_of};
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        Member, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse, PutRequest,
        ResponseHeader, StatusResponse,
    },
};
use prost::Message;

use crate::{
    Peer,
    call::{ForwardedReply, Call, Frontend, ServedBy, without_revision},
    failure::Failure,
    forward, wire,
};

/// The member list, if the client may see it: with authentication enabled the home decides that.
///
/// # Errors
/// The home's refusal, or a fault on the way.
pub(crate) async fn members_if_allowed(
    call: &Call<'_>,
    message: Bytes,
) -> Result<ForwardedReply, Failure> {
    let allowed = forward::unary(call, message).await?;
    Ok(ForwardedReply {
        served_by: allowed.served_by,
        ..members(call)
    })
}

/// Whether a client may see the member list is for the home to say.
pub(crate) fn asks_home(call: &Call<'_>) -> bool {
    call.engine().mode() == Mode::Authorizing
}

/// The member list; its header has no revision, as etcd's has none.
pub(crate) fn members(call: &Call<'_>) -> ForwardedReply {
    let frontend = &call.connection.frontend;
    let fields = without_revision(frontend.engine.header());
    let header = ResponseHeader {
        cluster_id: fields.cluster_id,
        member_id: fields.member_id,
        revision: fields.revision.get(),
        raft_term: fields.raft_term,
    };
    let response = MemberListResponse {
        header: Some(header),
        members: gateways(frontend),
    };
    let served_by = ServedBy::Local {
        staleness: frontend.engine.staleness(),
    };
    ForwardedReply {
        frame: wire::framed(&response),
        served_by,
    }
}

/// The region's gateways, this one included, sorted by id.
fn gateways(frontend: &Frontend) -> Vec<Member> {
    let own = Peer {
        name: frontend.engine.node().to_owned(),
        urls: frontend.advertise.clone(),
    };
    let peers = (frontend.api.peers)().into_iter().filter_map(|mut peer| {
        peer.urls
            .retain(|url| own.urls.iter().any(|own| can_replace(url, own)));
        (!peer.urls.is_empty()).then_some(peer)
    });
    let mut members: Vec<_> = std::iter::once(own.clone())
        .chain(peers)
        .map(|Peer { name, urls }| Member {
            id: member_id_of(&name),
            name,
            peer_ur_ls: urls.clone(),
            client_ur_ls: urls,
            is_learner: false,
        })
        .collect();
    members.sort_by_key(|member| member.id);
    members.dedup_by_key(|member| member.id);
    members
}

/// Whether a client of `own` can use `url` instead: it must not lose TLS, and a client on another
/// machine cannot reach a loopback address.
fn can_replace(url: &str, own: &str) -> bool {
    let (Ok(url), Ok(own)) = (url.parse::<Uri>(), own.parse::<Uri>()) else {
        return false;
    };
    let is_loopback = |url: &Uri| {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    url.scheme() == own.scheme() && (!is_loopback(&url) || is_loopback(&own))
}

/// The key that holds the name of the region's nominal leader. Only `MoveLeader` writes it.
fn leader_key(frontend: &Frontend) -> String {
    format!("meridian/v1/leader/{}", frontend.engine.region())
}

fn leader(frontend: &Frontend) -> u64 {
    let members = gateways(frontend);
    let chosen = frontend.engine.replica().and_then(|replica| {
        let key = leader_key(frontend);
        let record = replica.read(|keyspace| keyspace.get(key.as_bytes()).cloned())?;
        members
            .iter()
            .find(|member| member.name.as_bytes() == record.fields().value)
    });
    chosen.or(members.first()).map_or(0, |member| member.id)
}

/// Answers `Maintenance.Status`. The leader is zero while the home has none.
pub(crate) async fn status(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let response = forward::unary(call, message).await?;
    let mut status: StatusResponse = response.decode()?;
    if status.leader != 0 {
        status.leader = leader(&call.connection.frontend);
    }
    status.raft_term = call.engine().observe_term(status.raft_term);
    status.is_learner = false;
    Ok(response.with_message(&status))
}

/// Answers `Maintenance.MoveLeader`.
pub(crate) async fn move_leader(call: &Call<'_>, message: Bytes) -> Result<ForwardedReply, Failure> {
    let request =
        MoveLeaderRequest::decode(message.clone()).map_err(|error| Failure::unmarshal(&error))?;
    // The home checks the client's permission first, and then rejects a gateway's id.
    let rejected = match forward::unary(call, message).await {
        Err(failure)
            if failure.is(EtcdError::BAD_LEADER_TRANSFEREE)
                || failure.is(EtcdError::NOT_LEADER) =>
        {
            failure
        }
        result => return result,
    };
    let frontend = &call.connection.frontend;
    let target = gateways(frontend)
        .into_iter()
        .find(|member| member.id == request.target_id);
    let put = PutRequest {
        key: leader_key(frontend).into(),
        value: target.ok_or(rejected)?.name.into(),
        ..Default::default()
    };
    let response =
        forward::unary(&call.with_method(Method::KvPut), put.encode_to_vec().into()).await?;
    Ok(response.with_message(&MoveLeaderResponse::default()))
}
