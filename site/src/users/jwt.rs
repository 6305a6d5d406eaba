//! Finds the standbys whose etcd rejects the home's JWTs.
//!
//! etcd reports neither `--auth-token` nor its keys, so each standby tries the token of the home's hub. After a move,
//! a hub repeats the logins that it has seen, but cannot replace a token that another service has signed.

use std::time::Duration;

use meridian_home::{EtcdError, cluster::TokenCheck};
use meridian_revlog::Epoch;
use tokio::time::{sleep, timeout};

use crate::role::{
    context::Context,
    peers::{self, Request},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the entry of `region` in the home's health current.
pub(super) async fn monitor(cx: &Context, epoch: Epoch, region: &str) {
    loop {
        match is_rejected_by(cx, epoch, region).await {
            Some(true) => {
                _ = cx
                    .health
                    .lock()
                    .tokens_rejected_by
                    .insert(region.to_owned())
            }
            Some(false) => _ = cx.health.lock().tokens_rejected_by.remove(region),
            None => {}
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns `None` if either site cannot tell now.
async fn is_rejected_by(cx: &Context, epoch: Epoch, region: &str) -> Option<bool> {
    if !cx.parts.users.cache.known().version.enabled {
        return Some(false);
    }
    let login = cx.local.cluster.login_metadata().await.ok()?;
    let token = login.get("token")?.to_str().ok()?;
    // A simple token has two parts.
    if token.split('.').count() != 3 {
        return Some(false);
    }
    let request = Request::CheckToken {
        epoch,
        token: token.to_owned(),
    };
    if !peers::send::<bool>(&cx.parts.hub, region, &request).await? {
        return Some(false);
    }
    // The token may have expired.
    (!is_rejected(cx, token).await?).then_some(true)
}

/// Whether this site's etcd cannot verify `token`. Returns `None` if it does not respond.
pub(crate) async fn is_rejected(cx: &Context, token: &str) -> Option<bool> {
    let check = TokenCheck {
        home: cx.local.cluster.home().as_ref(),
        token: token.as_bytes(),
    };
    match timeout(CHECK_TIMEOUT, check.read_index(&[])).await.ok()? {
        Ok(_) => Some(false),
        Err(error) if error.is_transient() => None,
        // Other errors, such as an old auth revision, follow the check of the signature.
        Err(error) => Some(error.is(EtcdError::INVALID_AUTH_TOKEN)),
    }
}
