//! Finds the standbys whose etcd would reject the home's JWTs, so that the status can warn before a move.
//!
//! After a move, the new home's hub can replace the token of a login that a hub has seen. It cannot replace a token that another
//! service has signed, so every site's etcd must accept the same JWTs. etcd reports neither `--auth-token` nor its keys. The home's
//! hub therefore sends its own token to each standby, which tries it.

use std::time::Duration;

use meridian_home::{EtcdError, cluster::TokenCheck};
use meridian_revlog::{Epoch, topology};
use meridian_runtime::tick;
use tokio::time::timeout;

use crate::{
    role::{
        health::TokenRejection,
        peers::{self, PeerRequest},
    },
    tenure::context::Context,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether an etcd accepts a token.
type Acceptance = Result<(), TokenRejection>;

/// Keeps recording in the home's health whether the standby in `region` rejects the home's JWTs. Never returns.
pub(super) async fn monitor(cx: &Context, epoch: Epoch, region: &str) {
    loop {
        if let Some(acceptance) = check_at(cx, epoch, region).await {
            let rejections = &mut cx.health.lock().tokens_rejected_by;
            match acceptance {
                Ok(()) => rejections.remove(region),
                Err(reason) => rejections.insert(region.to_owned(), reason),
            };
        }
        tick(CHECK_INTERVAL).await;
    }
}

/// Lets the standby in `region` try this hub's token. Returns `None` if either site does not respond, or if the token is outdated.
async fn check_at(cx: &Context, epoch: Epoch, region: &str) -> Option<Acceptance> {
    if !cx.parts.users.cache.known().version.enabled {
        return Some(Ok(()));
    }
    let login = cx.local.cluster.login_metadata().await.ok()?;
    let token = login.get("token")?.to_str().ok()?;
    // Only a JWT has three parts. A simple token, which has two, works in no other cluster anyway.
    if token.split('.').count() != 3 {
        return Some(Ok(()));
    }
    let request = PeerRequest::CheckToken {
        epoch,
        token: token.to_owned(),
    };
    let acceptance: Acceptance = peers::send(&cx.parts.hub, region, &request).await?;
    if acceptance.is_err() && check(cx, token).await?.is_err() {
        // The home rejects the token too, so the standby's answer means nothing. A read makes the client log in again.
        let _ = timeout(CHECK_TIMEOUT, cx.local.cluster.get(topology::KEY)).await;
        return None;
    }
    Some(acceptance)
}

/// Tries `token` at this site's etcd. Returns `None` if etcd does not respond.
pub(crate) async fn check(cx: &Context, token: &str) -> Option<Acceptance> {
    let check = TokenCheck {
        home: cx.local.cluster.home().as_ref(),
        token: token.as_bytes(),
    };
    match timeout(CHECK_TIMEOUT, check.validate()).await.ok()? {
        Ok(()) => Some(Ok(())),
        Err(error) if error.is(EtcdError::INVALID_AUTH_TOKEN) => {
            Some(Err(TokenRejection::Signature))
        }
        Err(error) if error.is(EtcdError::AUTH_OLD_REVISION) => Some(Err(TokenRejection::Revision)),
        Err(_) => None,
    }
}
