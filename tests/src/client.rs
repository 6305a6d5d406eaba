//! A minimal etcd client that returns responses, statuses and metadata unchanged.
//!
//! It retries a call only after renewing a rejected token.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result};
use bytes::{Buf, BufMut, Bytes};
use http::uri::PathAndQuery;
use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{self as pb, AuthenticateRequest, AuthenticateResponse},
    v3electionpb as election, v3lockpb as lock,
};
use meridian_testkit::Identity;
use prost::Message;
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::{AsciiMetadataValue, MetadataMap},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::{expect, request, stream::GrpcStream};

/// The password of every user in tests.
pub const PASSWORD: &str = "long and secret";

/// Longer than any server's own timeout for a call (etcd: 5 s plus two election timeouts).
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// One connection to one endpoint. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
    metadata: MetadataMap,
    login: Option<Login>,
}

impl Client {
    /// Returns a client that connects on its first call. It logs in if `url` contains `user:password@`.
    ///
    /// If `url` ends with `#PATH`, the client presents `PATH.crt` and `PATH.key`, and trusts the `ca.crt` next to them.
    pub fn connect(url: &str) -> Result<Self> {
        let (url, login) = Login::from_url(url);
        if let Some((server, path)) = url.split_once('#') {
            let [cert, key] = ["crt", "key"].map(|kind| Path::new(path).with_extension(kind));
            let ca = cert.with_file_name("ca.crt");
            let client = Self::connect_tls(server, &ca, Some(&Identity { cert, key }))?;
            return Ok(Self { login, ..client });
        }
        let endpoint = Endpoint::from_shared(url).context("invalid endpoint URL")?;
        let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
        Ok(Self {
            channel: endpoint.connect_lazy(),
            metadata: MetadataMap::new(),
            login,
        })
    }

    /// Returns a TLS client that trusts `ca` and presents `identity`.
    pub fn connect_tls(url: &str, ca: &Path, identity: Option<&Identity>) -> Result<Self> {
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(fs::read(ca)?));
        if let Some(Identity { cert, key }) = identity {
            let cert = fs::read(cert)?;
            let key = fs::read(key)?;
            tls = tls.identity(tonic::transport::Identity::from_pem(cert, key));
        }
        let endpoint = Endpoint::from_shared(url.to_owned()).context("invalid endpoint URL")?;
        let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
        Ok(Self {
            channel: endpoint.tls_config(tls)?.connect_lazy(),
            metadata: MetadataMap::new(),
            login: None,
        })
    }

    /// Returns a clone that adds this metadata entry to every call.
    pub fn with(&self, key: &'static str, value: &str) -> Result<Self> {
        let mut other = self.clone();
        let value =
            AsciiMetadataValue::try_from(value).context("metadata must be printable ASCII")?;
        other.metadata.insert(key, value);
        Ok(other)
    }

    /// Returns a clone that logs in as root when the server asks for a token.
    pub fn logging_in_as_root(&self) -> Self {
        let (_, login) = Login::from_url(&as_root("http://"));
        Self {
            login,
            ..self.clone()
        }
    }

    /// Returns a clone whose calls and streams fail while the cluster has no leader.
    pub fn requiring_leader(&self) -> Result<Self> {
        self.with("hasleader", "true")
    }

    /// Puts a key and returns the new revision.
    pub async fn write(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64> {
        expect::revision(self.put(request::put(key, value)).await?.header.as_ref())
    }

    /// Deletes a key and returns the new revision.
    pub async fn remove(&self, key: impl Into<Bytes>) -> Result<i64> {
        expect::revision(self.delete(request::delete(key)).await?.header.as_ref())
    }

    /// Returns the current revision, using a linearizable read.
    pub async fn revision(&self) -> Result<i64> {
        expect::revision(self.range(request::get("any")).await?.header.as_ref())
    }

    /// Grants a lease and returns its id.
    pub async fn grant(&self, ttl: i64) -> Result<i64> {
        Ok(self.lease_grant(request::lease(ttl)).await?.id)
    }

    pub async fn revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        self.lease_revoke(pb::LeaseRevokeRequest { id }).await
    }

    pub async fn compact_at(&self, revision: i64) -> Result<pb::CompactionResponse, Status> {
        self.compact(pb::CompactionRequest {
            revision,
            physical: false,
        })
        .await
    }

    fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel.clone())
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        *request.metadata_mut() = self.metadata();
        request
    }

    fn metadata(&self) -> MetadataMap {
        let mut metadata = self.metadata.clone();
        if let Some(token) = self.login.as_ref().and_then(Login::token) {
            metadata.insert("token", token);
        }
        metadata
    }

    /// Logs in again if the server rejected the token. Returns whether it did.
    async fn renew_rejected_token(
        &self,
        error: Option<&Status>,
        had_token: bool,
    ) -> Result<bool, Status> {
        match &self.login {
            Some(login) if error.is_some_and(|error| is_token_error(error, had_token)) => {
                login.renew(self).await?;
                Ok(true)
            }
            Some(_) | None => Ok(false),
        }
    }

    async fn stream_metadata(self) -> Result<MetadataMap, Status> {
        if let Some(login) = &self.login {
            login.renew(&self).await?;
        }
        Ok(self.metadata())
    }

    /// Makes a unary call and returns the response with its metadata.
    pub async fn unary<Q, A>(&self, path: &'static str, message: Q) -> Result<Response<A>, Status>
    where
        Q: Message + Clone + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        loop {
            let had_token = self.metadata().contains_key("token");
            let codec = ProstCodec::<Q, A>::default();
            let response = self.unary_with_codec(path, message.clone(), codec).await;
            // This can repeat, because the home may move between the login and the call.
            if !self
                .renew_rejected_token(response.as_ref().err(), had_token)
                .await?
            {
                return response;
            }
        }
    }

    /// Makes a unary call with an already encoded message.
    pub async fn unary_bytes(&self, path: &'static str, message: Bytes) -> Result<Bytes, Status> {
        self.unary_with_codec(path, message, BytesCodec)
            .await
            .map(Response::into_inner)
    }

    async fn unary_with_codec<Q, A, C>(
        &self,
        path: &'static str,
        message: Q,
        codec: C,
    ) -> Result<Response<A>, Status>
    where
        Q: Send + Sync + 'static,
        A: Send + Sync + 'static,
        C: Codec<Encode = Q, Decode = A> + Send + Sync + 'static,
    {
        let mut grpc = self.grpc();
        let call = async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(format!("connect: {error}")))?;
            grpc.unary(
                self.request(message),
                PathAndQuery::from_static(path),
                codec,
            )
            .await
        };
        let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
        response.unwrap_or_else(|_| {
            Err(Status::unknown(format!(
                "no response within {CALL_TIMEOUT:?} (harness)"
            )))
        })
    }

    /// Opens a bidirectional stream.
    pub fn stream<Q, A>(&self, path: &'static str) -> GrpcStream<Q, A>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let metadata = self.clone().stream_metadata();
        GrpcStream::open(self.grpc(), metadata, path, ProstCodec::default())
    }

    /// Opens a bidirectional stream of encoded messages.
    pub fn stream_bytes(&self, path: &'static str) -> GrpcStream<Bytes, Bytes> {
        let metadata = self.clone().stream_metadata();
        GrpcStream::open(self.grpc(), metadata, path, BytesCodec)
    }

    /// Sends one request and returns the stream of responses.
    pub fn server_stream<Q, A>(&self, path: &'static str, message: Q) -> GrpcStream<Q, A>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let mut stream = self.stream(path);
        stream.send(message);
        stream.half_close();
        stream
    }
}

/// Adds root's credentials to a URL, for [`Client::connect`].
pub fn as_root(url: &str) -> String {
    url.replacen("://", &format!("://root:{PASSWORD}@"), 1)
}

macro_rules! calls {
    ($($name:ident: $path:literal, $request:ty => $response:ty;)*) => {
        impl Client {$(
            pub async fn $name(&self, request: $request) -> Result<$response, Status> {
                self.unary($path, request).await.map(Response::into_inner)
            }
        )*}
    };
}

calls! {
    range: "/etcdserverpb.KV/Range", pb::RangeRequest => pb::RangeResponse;
    put: "/etcdserverpb.KV/Put", pb::PutRequest => pb::PutResponse;
    delete: "/etcdserverpb.KV/DeleteRange", pb::DeleteRangeRequest => pb::DeleteRangeResponse;
    txn: "/etcdserverpb.KV/Txn", pb::TxnRequest => pb::TxnResponse;
    compact: "/etcdserverpb.KV/Compact", pb::CompactionRequest => pb::CompactionResponse;
    lease_grant: "/etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest => pb::LeaseGrantResponse;
    lease_revoke: "/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRevokeRequest => pb::LeaseRevokeResponse;
    lease_time_to_live: "/etcdserverpb.Lease/LeaseTimeToLive",
        pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse;
    lease_leases: "/etcdserverpb.Lease/LeaseLeases", pb::LeaseLeasesRequest => pb::LeaseLeasesResponse;
    member_list: "/etcdserverpb.Cluster/MemberList", pb::MemberListRequest => pb::MemberListResponse;
    member_remove: "/etcdserverpb.Cluster/MemberRemove", pb::MemberRemoveRequest => pb::MemberRemoveResponse;
    member_update: "/etcdserverpb.Cluster/MemberUpdate", pb::MemberUpdateRequest => pb::MemberUpdateResponse;
    member_promote: "/etcdserverpb.Cluster/MemberPromote", pb::MemberPromoteRequest => pb::MemberPromoteResponse;
    status: "/etcdserverpb.Maintenance/Status", pb::StatusRequest => pb::StatusResponse;
    alarm: "/etcdserverpb.Maintenance/Alarm", pb::AlarmRequest => pb::AlarmResponse;
    defragment: "/etcdserverpb.Maintenance/Defragment", pb::DefragmentRequest => pb::DefragmentResponse;
    hash: "/etcdserverpb.Maintenance/Hash", pb::HashRequest => pb::HashResponse;
    hash_kv: "/etcdserverpb.Maintenance/HashKV", pb::HashKvRequest => pb::HashKvResponse;
    move_leader: "/etcdserverpb.Maintenance/MoveLeader", pb::MoveLeaderRequest => pb::MoveLeaderResponse;
    auth_enable: "/etcdserverpb.Auth/AuthEnable", pb::AuthEnableRequest => pb::AuthEnableResponse;
    auth_disable: "/etcdserverpb.Auth/AuthDisable", pb::AuthDisableRequest => pb::AuthDisableResponse;
    auth_status: "/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest => pb::AuthStatusResponse;
    authenticate: "/etcdserverpb.Auth/Authenticate", pb::AuthenticateRequest => pb::AuthenticateResponse;
    user_add: "/etcdserverpb.Auth/UserAdd", pb::AuthUserAddRequest => pb::AuthUserAddResponse;
    user_get: "/etcdserverpb.Auth/UserGet", pb::AuthUserGetRequest => pb::AuthUserGetResponse;
    user_list: "/etcdserverpb.Auth/UserList", pb::AuthUserListRequest => pb::AuthUserListResponse;
    user_grant_role: "/etcdserverpb.Auth/UserGrantRole", pb::AuthUserGrantRoleRequest => pb::AuthUserGrantRoleResponse;
    user_delete: "/etcdserverpb.Auth/UserDelete",
        pb::AuthUserDeleteRequest => pb::AuthUserDeleteResponse;
    user_change_password: "/etcdserverpb.Auth/UserChangePassword",
        pb::AuthUserChangePasswordRequest => pb::AuthUserChangePasswordResponse;
    user_revoke_role: "/etcdserverpb.Auth/UserRevokeRole",
        pb::AuthUserRevokeRoleRequest => pb::AuthUserRevokeRoleResponse;
    role_get: "/etcdserverpb.Auth/RoleGet",
        pb::AuthRoleGetRequest => pb::AuthRoleGetResponse;
    role_delete: "/etcdserverpb.Auth/RoleDelete",
        pb::AuthRoleDeleteRequest => pb::AuthRoleDeleteResponse;
    role_revoke_permission: "/etcdserverpb.Auth/RoleRevokePermission",
        pb::AuthRoleRevokePermissionRequest => pb::AuthRoleRevokePermissionResponse;
    role_add: "/etcdserverpb.Auth/RoleAdd", pb::AuthRoleAddRequest => pb::AuthRoleAddResponse;
    role_grant_permission: "/etcdserverpb.Auth/RoleGrantPermission",
        pb::AuthRoleGrantPermissionRequest => pb::AuthRoleGrantPermissionResponse;
    lock: "/v3lockpb.Lock/Lock", lock::LockRequest => lock::LockResponse;
    unlock: "/v3lockpb.Lock/Unlock", lock::UnlockRequest => lock::UnlockResponse;
    campaign: "/v3electionpb.Election/Campaign", election::CampaignRequest => election::CampaignResponse;
    proclaim: "/v3electionpb.Election/Proclaim", election::ProclaimRequest => election::ProclaimResponse;
    election_leader: "/v3electionpb.Election/Leader", election::LeaderRequest => election::LeaderResponse;
    resign: "/v3electionpb.Election/Resign", election::ResignRequest => election::ResignResponse;
}

/// Credentials and the current token. Like etcd's Go client, it logs in for each stream and after a
/// rejection.
#[derive(Clone, Debug)]
struct Login {
    credentials: AuthenticateRequest,
    token: Arc<Mutex<Option<AsciiMetadataValue>>>,
}

impl Login {
    /// Splits `http://NAME:PASSWORD@HOST` into a plain URL and a login.
    fn from_url(url: &str) -> (String, Option<Self>) {
        let parts = url.split_once("://").and_then(|(scheme, rest)| {
            let (credentials, host) = rest.rsplit_once('@')?;
            let (name, password) = credentials.split_once(':')?;
            Some((format!("{scheme}://{host}"), name, password))
        });
        let Some((url, name, password)) = parts else {
            return (url.to_owned(), None);
        };
        let credentials = AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let token = Arc::default();
        (url, Some(Self { credentials, token }))
    }

    fn token(&self) -> Option<AsciiMetadataValue> {
        let token = self.token.lock();
        token.unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn renew(&self, client: &Client) -> Result<(), Status> {
        let codec = ProstCodec::<AuthenticateRequest, AuthenticateResponse>::default();
        let path = "/etcdserverpb.Auth/Authenticate";
        let response = client
            .unary_with_codec(path, self.credentials.clone(), codec)
            .await;
        let token = response.map(Response::into_inner)?.token;
        let token = AsciiMetadataValue::try_from(token);
        let token = token.map_err(|error| Status::internal(error.to_string()))?;
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
        Ok(())
    }
}

/// Whether the server rejected the token, and therefore did not execute the call.
fn is_token_error(status: &Status, had_token: bool) -> bool {
    // An etcd that requires certificates takes one without a name for an unknown user.
    let unknown = [EtcdError::PERMISSION_DENIED, EtcdError::USER_NOT_FOUND];
    if !had_token
        && unknown
            .iter()
            .any(|error| error.message() == status.message())
    {
        return true;
    }
    let stale = [
        EtcdError::USER_EMPTY,
        EtcdError::INVALID_AUTH_TOKEN,
        EtcdError::AUTH_OLD_REVISION,
    ];
    stale
        .iter()
        .any(|error| error.message() == status.message())
}

/// Passes encoded messages through unchanged, so that tests can send malformed ones.
#[derive(Clone, Copy, Debug)]
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(item);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
