//! A user's login, renewed as Go's client renews it: with each stream, and when a call is refused for its token.

use std::sync::{Arc, Mutex, PoisonError};

use meridian_etcd_api::{
    EtcdError,
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
};
use tonic::{Response, Status, metadata::AsciiMetadataValue};
use tonic_prost::ProstCodec;

use super::Client;

/// Who calls, and by which token.
#[derive(Clone, Debug)]
pub(super) struct Login {
    credentials: AuthenticateRequest,
    token: Arc<Mutex<Option<AsciiMetadataValue>>>,
}

impl Login {
    /// The login of `http://NAME:PASSWORD@HOST`, and the URL without it.
    pub(super) fn from_url(url: &str) -> (String, Option<Self>) {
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

    pub(super) fn token(&self) -> Option<AsciiMetadataValue> {
        let token = self.token.lock();
        token.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Gets another token of whoever is home now.
    pub(super) async fn renew(&self, client: &Client) -> Result<(), Status> {
        let codec = ProstCodec::<AuthenticateRequest, AuthenticateResponse>::default();
        let path = "/etcdserverpb.Auth/Authenticate";
        let answer = client.unary_with_codec(path, self.credentials.clone(), codec).await;
        let token = answer.map(Response::into_inner)?.token;
        let token = AsciiMetadataValue::try_from(token);
        let token = token.map_err(|error| Status::internal(error.to_string()))?;
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
        Ok(())
    }
}

/// Whether a call was refused for its token, and not made.
pub(super) fn is_token_error(status: &Status) -> bool {
    let stale = [
        EtcdError::USER_EMPTY,
        EtcdError::INVALID_AUTH_TOKEN,
        EtcdError::AUTH_OLD_REVISION,
    ];
    stale
        .iter()
        .any(|error| error.message() == status.message())
}
