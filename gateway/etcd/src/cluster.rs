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
    call::{Answered, Call, Door, Served, without_revision},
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
) -> Result<Answered, Failure> {
    let allowed = forward::unary(call, message).await?;
    Ok(Answered {
        served: allowed.served,
        ..members(call)
    })
}

/// Whether a client may see the member list is for the home to say.
pub(crate) fn asks_home(call: &Call<'_>) -> bool {
    call.engine().mode() == Mode::Forwarding
}

/// The member list; its header has no revision, as etcd's has none.
pub(crate) fn members(call: &Call<'_>) -> Answered {
    let door = &call.connection.door;
    let facts = without_revision(door.engine.facts());
    let header = ResponseHeader {
        cluster_id: facts.cluster_id,
        member_id: facts.member_id,
        revision: facts.revision.get(),
        raft_term: facts.raft_term,
    };
    let response = MemberListResponse {
        header: Some(header),
        members: gateways(door),
    };
    let served = Served::Local {
        staleness: door.engine.staleness(),
    };
    Answered {
        frame: wire::framed(&response),
        served,
    }
}

/// The region's gateways, this one included, sorted by id.
fn gateways(door: &Door) -> Vec<Member> {
    let own = Peer {
        name: door.engine.node().to_owned(),
        urls: door.advertise.clone(),
    };
    let peers = (door.api.peers)().into_iter().filter_map(|mut peer| {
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
fn leader_key(door: &Door) -> String {
    format!("meridian/v1/leader/{}", door.engine.region())
}

fn leader(door: &Door) -> u64 {
    let members = gateways(door);
    let chosen = door.engine.replica().and_then(|replica| {
        let key = leader_key(door);
        let record = replica.read(|keyspace| keyspace.get(key.as_bytes()).cloned())?;
        members
            .iter()
            .find(|member| member.name.as_bytes() == record.fields().value)
    });
    chosen.or(members.first()).map_or(0, |member| member.id)
}

/// Answers `Maintenance.Status`. The leader is zero while the home has none.
pub(crate) async fn status(call: &Call<'_>, message: Bytes) -> Result<Answered, Failure> {
    let answered = forward::unary(call, message).await?;
    let mut status: StatusResponse = answered.decode()?;
    if status.leader != 0 {
        status.leader = leader(&call.connection.door);
    }
    status.raft_term = call.engine().observe_term(status.raft_term);
    status.is_learner = false;
    Ok(answered.with(&status))
}

/// Answers `Maintenance.MoveLeader`.
pub(crate) async fn move_leader(call: &Call<'_>, message: Bytes) -> Result<Answered, Failure> {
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
        outcome => return outcome,
    };
    let door = &call.connection.door;
    let target = gateways(door)
        .into_iter()
        .find(|member| member.id == request.target_id);
    let put = PutRequest {
        key: leader_key(door).into(),
        value: target.ok_or(rejected)?.name.into(),
        ..Default::default()
    };
    let answered =
        forward::unary(&call.with_method(Method::KvPut), put.encode_to_vec().into()).await?;
    Ok(answered.with(&MoveLeaderResponse::default()))
}
