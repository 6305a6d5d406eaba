//! Keeps the prefixes with local reads at the home equal to `[local_reads]`.

use std::{sync::Arc, time::Duration};

use meridian_home::Floors;
use meridian_site::{LocalReads, Site};
use tokio::{sync::watch, time::timeout};

use crate::protocols::PROTOCOLS;

/// Longer than a hub takes to notice a new setting.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What a gateway needs beyond a round trip: the time between two probes, and some jitter.
const MARGIN_MS: u32 = 30;

/// Never returns.
pub(crate) async fn maintain(
    site: Arc<Site>,
    mut configured: watch::Receiver<Option<meridian_conf::LocalReads>>,
) {
    let home = site.home_writer();
    loop {
        let table = configured.borrow_and_update().clone();
        if site.is_home() {
            let current = site.status().local_reads.unwrap_or_default().setting;
            let wanted = table
                .map(|table| setting(table, &current, &site))
                .unwrap_or_default();
            if (&wanted.prefixes, wanted.wait_ms) != (&current.prefixes, current.wait_ms)
                && let Err(error) = LocalReads::store(&home, wanted.prefixes, wanted.wait_ms).await
            {
                tracing::warn!(%error, "cannot change local reads");
            }
        }
        let _ = timeout(CHECK_INTERVAL, configured.changed()).await;
    }
}

fn setting(table: meridian_conf::LocalReads, current: &LocalReads, site: &Site) -> LocalReads {
    let mut prefixes = table.prefixes;
    for protocol in PROTOCOLS {
        let needed = prefixes
            .iter()
            .find_map(|prefix| protocol.local_reads_need(prefix));
        prefixes.extend(needed.filter(|needed| !prefixes.contains(needed)));
    }
    let farthest = site
        .link_status()
        .peers
        .iter()
        .map(|peer| peer.rtt_min_ms)
        .fold(0.0, f64::max);
    let needed = (((farthest + f64::from(MARGIN_MS)) / Floors::USABLE_SHARE).ceil() as u32)
        .min(LocalReads::WAIT_MS_MAX);
    let wait_ms = match table.wait {
        Some(wait) => wait.as_millis() as u32,
        // Each change is a write, so small ones are left out.
        None if needed.abs_diff(current.wait_ms) < MARGIN_MS / 2 => current.wait_ms,
        None => needed,
    };
    LocalReads {
        prefixes,
        wait_ms,
        ..LocalReads::default()
    }
}
