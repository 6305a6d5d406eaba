//! Asks etcd what a token is good for. Every call carries that token and no other credential.

use std::time::{Duration, Instant};

use meridian_etcd_api::{
    EtcdError, Method,
    etcdserverpb::{
        AuthRoleGetRequest, AuthUserGetRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        request_op::Request,
    },
};
use prost::Message;
use tonic::{Code, metadata::AsciiMetadataValue};

use super::{ReadRange, decode, parse_header};
use crate::{Call, CallError, ResponseHeader, Home, Reply};

/// etcd holds a call whose token names a future raft index until the call's deadline.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A token and the cluster that judges it.
#[derive(Clone, Copy)]
pub struct TokenCheck<'a> {
    /// The cluster.
    pub home: &'a dyn Home,
    /// The token, as the client sent it.
    pub token: &'a [u8],
}

impl TokenCheck<'_> {
    /// Succeeds if etcd accepts the token. This also resets the idle timer of a simple token.
    ///
    /// # Errors
    /// etcd's refusal of the token, or a transport error.
    pub async fn validate(self) -> Result<(), CallError> {
        // The empty transaction needs no permission, but a member that lags may answer it. The read
        // is linearizable, and etcd checks the token before the permission.
        let lowest_key = [ReadRange {
            key: vec![0],
            range_end: Vec::new(),
        }];
        let (empty, read) = tokio::join!(self.read_index(&[]), self.read_index(&lowest_key));
        empty?;
        is_permitted(read).map(drop)
    }

    /// Returns the cluster's revision if the token may read all of `ranges`. The call is
    /// linearizable unless `ranges` is empty. It reads no keys: etcd checks the permissions for both
    /// branches of a transaction, and runs only the empty one.
    ///
    /// # Errors
    /// etcd's refusal, or a transport error.
    pub async fn read_index(self, ranges: &[ReadRange]) -> Result<ResponseHeader, CallError> {
        let read = |range: &ReadRange| RequestOp {
            request: Some(Request::RequestRange(RangeRequest {
                key: range.key.clone().into(),
                range_end: range.range_end.clone().into(),
                ..Default::default()
            })),
        };
        let request = TxnRequest {
            failure: ranges.iter().map(read).collect(),
            ..Default::default()
        };
        let response: TxnResponse = decode(self.call(Method::KvTxn, request).await?.message)?;
        Ok(parse_header(response.header.as_ref()))
    }

    /// Whether the token belongs to the user `name`, or to any user with the role `root`.
    ///
    /// # Errors
    /// etcd's refusal of the token, or a transport error.
    pub async fn is_user_or_root(self, name: &str) -> Result<bool, CallError> {
        let request = AuthUserGetRequest { name: name.into() };
        is_permitted(self.call(Method::AuthUserGet, request).await)
    }

    /// Whether the token's user has `role` or the role `root`. False while authentication is off.
    ///
    /// # Errors
    /// etcd's refusal of the token, or a transport error.
    pub async fn has_role_or_root(self, role: &str) -> Result<bool, CallError> {
        let request = AuthRoleGetRequest { role: role.into() };
        let permitted = match self.call(Method::AuthRoleGet, request).await {
            Err(error) if error.message == EtcdError::ROLE_NOT_FOUND.message() => true,
            outcome => is_permitted(outcome)?,
        };
        Ok(permitted && self.home.auth_enabled().await?)
    }

    async fn call(self, method: Method, request: impl Message) -> Result<Reply, CallError> {
        let token = AsciiMetadataValue::try_from(self.token)
            .map_err(|_| CallError::rejected(EtcdError::INVALID_AUTH_TOKEN.into()))?;
        let mut call = Call::new(method, request.encode_to_vec().into());
        call.metadata.insert("token", token);
        call.deadline = Some(Instant::now() + TIMEOUT);
        self.home.unary(call).await
    }
}

fn is_permitted<T>(outcome: Result<T, CallError>) -> Result<bool, CallError> {
    match outcome {
        Ok(_) => Ok(true),
        Err(error) if error.code == Code::PermissionDenied => Ok(false),
        Err(error) => Err(error),
    }
}
