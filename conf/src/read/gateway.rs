//! Reads `[gateway]`: the etcd door and the local copy behind it.

use std::{path::Path, time::Duration};

use super::{NO_DEFAULT, consul, listener, wait};
use crate::{
    schema::{Advertise, Etcd, EtcdPeer, Gateway, GatewayAuth, Replica},
    section::{Raw, Section, Wrong},
    values,
};

/// A window smaller than this could not hold one request of etcd's default limit (1.5 MiB);
/// larger than 1 TiB is a slip of the unit.
const HISTORY_BYTES: (u64, u64) = (2 << 20, 1 << 40);

/// One revision at least; a thousand million take 200 GB in their index alone.
const HISTORY_REVISIONS: (u64, u64) = (1, 1_000_000_000);

/// The least is that of etcd's `--watch-progress-notify-interval`; after a day a client that relies
/// on it has long been compacted away.
const PROGRESS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(86_400));

/// From etcd's default `--max-request-bytes` to half of the largest snapshot chunk that a link carries.
const REQUEST_BYTES: (u64, u64) = (1536 << 10, 32 << 20);

pub(super) fn read(gateway: &mut Section<'_>, folder: &Path) -> Option<Gateway> {
    let etcd = gateway.required_section("etcd", "the door for etcd clients", |s| {
        read_etcd(s, folder)
    });
    let consul = gateway.section("consul", |s| consul::read(s, folder));
    let replica = gateway.required_section("replica", "the local copy", read_replica);
    let auth = gateway.required_section("auth", "local authorization", read_auth);
    let limits = gateway.required_section("limits", "limits on clients", super::limits::read);
    Some(Gateway {
        auth: auth?,
        etcd: etcd?,
        consul: consul?.map(Box::new),
        replica: replica?,
        limits: Box::new(limits?),
    })
}

fn peer(raw: &Raw) -> Result<EtcdPeer, Wrong> {
    const RIGHT: &str = "give NAME=URL, as in \"gateway-2=http://10.0.0.2:2379\"";
    let parts = values::text(raw, RIGHT)?.split_once('=');
    let (name, url) = parts.ok_or_else(|| Wrong::new("has no node name", RIGHT))?;
    values::check_name(name).map_err(|wrong| Wrong::new(wrong, RIGHT))?;
    let url = url
        .parse()
        .map_err(|error| Wrong::new(format!("the URL {error}"), RIGHT))?;
    Ok(EtcdPeer {
        name: name.to_owned(),
        url,
    })
}

fn read_etcd(etcd: &mut Section<'_>, folder: &Path) -> Option<Etcd> {
    let listen = etcd.required("listen", NO_DEFAULT, values::address);
    let urls = etcd.list("advertise", values::endpoint);
    let peers = etcd.list("peers", peer);
    let max_request_bytes = etcd.required("max_request_bytes", NO_DEFAULT, |raw| {
        values::count(raw, REQUEST_BYTES.0, REQUEST_BYTES.1)
    });
    let (least, most) = PROGRESS;
    let progress_notify_interval = etcd.required("progress_notify_interval", NO_DEFAULT, |raw| {
        values::duration(raw, least, most)
    });
    let tls = etcd.section("tls", |s| listener::tls(s, folder));
    let allow_plaintext = etcd.required("allow_plaintext", NO_DEFAULT, values::truth);
    let browsers = listener::browsers(etcd);
    let advertise = urls.map(|urls| urls.map_or(Advertise::Listener, Advertise::Urls));
    if let (Some(listen), Some(Advertise::Listener)) = (&listen, &advertise)
        && listen.ip().is_unspecified()
    {
        let wrong = format!("is missing, and clients cannot connect to {listen}");
        let right = "give the URL they use, as in \"http://gateway-1.example.org:2379\"";
        etcd.report("advertise", false, Wrong::new(wrong, right));
        return None;
    }
    Some(Etcd {
        listen: listen?,
        advertise: advertise?,
        peers: peers?.unwrap_or_default(),
        max_request_bytes: max_request_bytes?,
        progress_notify_interval: progress_notify_interval?,
        tls: tls?,
        allow_plaintext: allow_plaintext?,
        browsers: browsers?,
    })
}

fn read_auth(auth: &mut Section<'_>) -> Option<GatewayAuth> {
    let max_age = auth.required("max_age", NO_DEFAULT, |raw| {
        values::duration(raw, Duration::from_secs(1), Duration::from_secs(86_400))
    });
    let client_cert_auth = auth.required("client_cert_auth", NO_DEFAULT, values::truth);
    Some(GatewayAuth {
        max_age: max_age?,
        client_cert_auth: client_cert_auth?,
    })
}

fn read_replica(replica: &mut Section<'_>) -> Option<Replica> {
    let (least, most) = HISTORY_BYTES;
    let history_bytes = replica.required("history_bytes", NO_DEFAULT, |raw| {
        values::count(raw, least, most)
    });
    let (least, most) = HISTORY_REVISIONS;
    let history_revisions = replica.required("history_revisions", NO_DEFAULT, |raw| {
        values::count(raw, least, most)
    });
    let probe_interval = wait(replica, "probe_interval");
    let ready_staleness = wait(replica, "ready_staleness");
    Some(Replica {
        history_bytes: history_bytes?,
        history_revisions: history_revisions?,
        probe_interval: probe_interval?,
        ready_staleness: ready_staleness?,
    })
}
