//! Presents the region's gateways as the members of the cluster.
//!
//! Some clients replace their endpoints with the member list. If it named the home's own members,
//! those clients would connect outside their region.
//!
//! Clients also expect the leader to be a listed member. So one gateway is the nominal leader: the
//! target of the last `MoveLeader`, or else the one with the lowest id. It has no special duties.

use bytes::Bytes;
use meridian_engine::member_id_of;
use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        Member, MemberListResponse, MoveLeaderRequest, MoveLeaderResponse, PutRequest,
        StatusResponse,
    },
};
use meridian_frontend::Peer;
use meridian_keyspace::Revision;
use meridian_runtime::address::Endpoint;
use prost::Message;

use crate::{
    call::{Call, Frontend, Reply, UnaryResult},
    failure::Failure,
    forward, wire,
};

/// Handles `MemberList`. With authentication enabled, the home checks the client's permission.
pub(crate) async fn member_list(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let served_by = if call.engine().requires_auth() {
        forward::unary(call, message).await?.served_by
    } else {
        Reply::local(call.engine(), ()).served_by
    };
    let response = MemberListResponse {
        header: None,
        members: gateways(call.frontend()),
    };
    let mut header = call.engine().header();
    // etcd sends no revision here.
    header.revision = Revision::ZERO;
    let body = wire::frame_with_header(&header, &response);
    Ok(Reply { body, served_by })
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
    let (Ok(url), Ok(own)) = (url.parse::<Endpoint>(), own.parse::<Endpoint>()) else {
        return false;
    };
    let is_loopback = |url: &Endpoint| {
        url.host() == "localhost" || url.address().ip().is_some_and(|ip| ip.is_loopback())
    };
    url.scheme() == own.scheme() && (!is_loopback(&url) || is_loopback(&own))
}

/// The key that holds the name of the region's nominal leader. Only `MoveLeader` writes it.
fn leader_key(frontend: &Frontend) -> String {
    format!(
        "{}{}",
        meridian_home::call::LEADER_PREFIX,
        frontend.engine.region()
    )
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

/// Handles `Status`. The leader is zero while the home has none.
pub(crate) async fn status(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let response = forward::unary(call, message).await?;
    let mut status: StatusResponse = response.decode()?;
    if status.leader != 0 {
        status.leader = leader(call.frontend());
    }
    status.raft_term = call.engine().observe_term(status.raft_term);
    status.is_learner = false;
    Ok(response.with_message(&status))
}

/// Handles `MoveLeader`.
pub(crate) async fn move_leader(call: &Call<'_>, message: Bytes) -> UnaryResult {
    let request = MoveLeaderRequest::decode(message.clone()).map_err(Failure::malformed_request)?;
    // The call is forwarded so that the home checks the client's permission. If that check passes, the home
    // returns one of these two errors, because a gateway is not one of its members.
    let rejected = match forward::unary(call, message).await {
        Err(failure) if failure.is(EtcdError::BAD_LEADER_TRANSFEREE) => failure,
        Err(failure) if failure.is(EtcdError::NOT_LEADER) => failure,
        result => return result,
    };
    let frontend = call.frontend();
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
