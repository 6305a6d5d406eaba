//! What a node does with the ACLs whether or not it serves Consul's clients (decision 0052).

use std::{sync::Arc, time::Duration};

use crate::{draft::Draft, error::Background, keys, records::Records, store::Store, topics};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the settings at the home at least as strict as this gateway's, so that no other gateway serves without them.
/// Never returns.
pub async fn record_settings(store: Arc<Store>) {
    let config = store
        .catalog
        .read(|index| Records::of(index).acl_config.clone());
    let key = keys::acl(&["settings"]);
    let waiter = store.catalog.waiter([topics::permissions()]);
    let mut has_warned = false;
    loop {
        let (wanted, recorded, is_bootstrapped) = store.catalog.read(|index| {
            let acls = &Records::of(index).acls;
            (
                config.settings.map(|own| own.tighten(acls.recorded)),
                acls.recorded,
                acls.is_bootstrapped,
            )
        });
        // Otherwise anyone could bootstrap at a gateway that has no configured tokens.
        let closes_bootstrap = wanted.or(recorded).is_some() && !config.tokens.is_empty();
        if (wanted.is_none() || wanted == recorded) && (is_bootstrapped || !closes_bootstrap) {
            waiter.changed().await;
            continue;
        }
        let plan = |draft: &mut Draft| {
            if let Some(own) = config.settings {
                let settings = own.tighten(draft.get_json(&key));
                draft.put_json(key.clone(), &settings);
            }
            if closes_bootstrap {
                draft.put_json(keys::acl(&["bootstrap"]), &true);
            }
            Ok(())
        };
        if let Err(error) = store.write(&Background, plan).await
            && !has_warned
            && error.status != http::StatusCode::SERVICE_UNAVAILABLE
        {
            has_warned = true;
            tracing::warn!(%error, "cannot store the ACL settings; other gateways may not enforce them");
        }
        let _ = tokio::time::timeout(RETRY_INTERVAL, waiter.changed()).await;
    }
}
