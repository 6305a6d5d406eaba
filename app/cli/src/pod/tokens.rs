//! Keeps reusable tokens in Secrets: for the release's own pods, and for the regions that it invites.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_installation::{Directory, HubRequest, Invitation, Record, Role, Token};

use super::{
    address,
    api::{Api, Secret},
    values::{Values, WantedToken},
};
use crate::setup::record_at_home;

/// The key in the release's state that lists the ids of its tokens.
const STATE_KEY: &str = "tokens";

/// Replaces the tokens that are not valid, and revokes those that the values no longer ask for.
pub(super) async fn reconcile(
    dir: &Directory,
    api: &Api,
    values: &Values,
    state: &mut Secret,
) -> Result<()> {
    // A machine that joined now would learn of no way back to this site.
    ensure!(
        !values.invites() || dir.announced_site_address()?.is_some(),
        address::missing(values)
    );
    let mut ids = Vec::new();
    for (name, tokens) in &values.tokens {
        let mut secret = api.secret(name).await?;
        secret.data.retain(|key, _| tokens.contains_key(key));
        let mut new = Vec::new();
        for (key, wanted) in tokens {
            let (token, invitation, is_valid) = prepare(dir, secret.get(key), wanted).await?;
            secret.set(key, token.to_string());
            ids.push(invitation.id());
            if !is_valid {
                new.push(invitation);
            }
        }
        // All at once, because the operator copies the Secret as soon as it exists.
        if !new.is_empty() {
            api.check_writable(&secret).await?;
            dir.call(&HubRequest::Invite(new), Duration::ZERO).await?;
            tracing::info!(secret = name, "tokens created");
        }
        api.store(&mut secret).await?;
    }
    let (record, _) = dir.record()?;
    let before = state.get(STATE_KEY).unwrap_or_default().lines();
    let former: Vec<_> = before
        .filter(|old| !ids.iter().any(|id| id == old))
        .collect();
    for former in former {
        // The invitation goes last, so that an interrupted pass finds it again.
        for id in dependents(former, values, &record)
            .into_iter()
            .chain([former.to_owned()])
        {
            dir.call(&HubRequest::RevokeToken(id.clone()), Duration::ZERO)
                .await?;
            tracing::info!(id, "token revoked");
        }
    }
    state.set(STATE_KEY, ids.join("\n"));
    api.store(state).await
}

/// If `id` has invited a site that the values no longer name, returns the other tokens for its region. That site has
/// created some for itself, which outlive its release.
fn dependents(id: &str, values: &Values, record: &Record) -> Vec<String> {
    let is_wanted = |region: &str| {
        values
            .tokens
            .values()
            .flatten()
            .any(|(_, token)| token.region == region)
    };
    let all = || record.invitations.iter();
    let site = all()
        .find(|token| token.id() == id && token.role == Role::Site && !is_wanted(&token.region));
    let in_region = all().filter(|token| site.is_some_and(|site| site.region == token.region));
    in_region
        .map(Invitation::id)
        .filter(|other| other != id)
        .collect()
}

/// Returns the token that replaces the `stored` one, its invitation, and whether the record has that already.
async fn prepare(
    dir: &Directory,
    stored: Option<&str>,
    wanted: &WantedToken,
) -> Result<(Token, Invitation, bool)> {
    let (mut record, me) = dir.record()?;
    if find_valid(stored, wanted, &record).is_none() {
        record = record_at_home(dir, Duration::ZERO).await?;
    }
    let invited = (wanted.role, wanted.region.as_str());
    let (mut token, mut invitation) = Token::new(
        &record,
        &me.key,
        dir.newest_root()?,
        invited,
        Duration::ZERO,
    )?;
    if let Some((old, valid)) = find_valid(stored, wanted, &record) {
        // Only its hubs and its root change, so copies stay valid.
        token.secret = old.secret;
        return Ok((token, valid, true));
    }
    invitation.is_reusable = true;
    invitation.expires = Invitation::NEVER;
    invitation.grant.hosts.clone_from(&wanted.hosts);
    Ok((token, invitation, false))
}

fn find_valid(
    text: Option<&str>,
    wanted: &WantedToken,
    record: &Record,
) -> Option<(Token, Invitation)> {
    let token: Token = text?.parse().ok()?;
    let invitation = token.invitation(record)?.clone();
    let is_wanted = invitation.is_reusable
        && invitation.role == wanted.role
        && invitation.region == wanted.region
        && invitation.grant.hosts == wanted.hosts;
    is_wanted.then_some((token, invitation))
}
