//! Reads the Prometheus metrics of the machine's managed etcd members, so that the node can serve them together with its own.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Result, anyhow, ensure};
use http_body_util::{BodyExt, Limited};
use hyper::{Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use meridian_runtime::{
    connect::Connector,
    tls::{self, pem},
};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
    sync::Mutex,
    time::{Instant, timeout},
};
use tokio_rustls::TlsConnector;

use super::config::{HTTP_SOCKET, Kind, MemberConfig, Members, space_quota};

/// The timeout for one member. A frozen member must not keep the node from serving its own metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a result is reused. Anyone may read the node's metrics, so this limits the work that they can cause in etcd.
const CACHE_TIME: Duration = Duration::from_secs(1);

const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// The prefixes of the metric families that are passed on. The metrics of etcd's process would collide with those of the node.
const PREFIXES: [&str; 3] = ["etcd_", "grpc_server_", "os_fd_"];

const QUOTA: &str = "etcd_server_quota_backend_bytes";

/// Holds the last result, and when it has arrived.
#[derive(Default)]
pub(crate) struct Scraper(Mutex<Option<(Instant, String)>>);

impl Scraper {
    /// Returns the members' metrics as Prometheus text. A member that does not respond is left out.
    pub(crate) async fn text(&self, members: &Members, region: &str) -> String {
        let mut last = self.0.lock().await;
        if let Some((time, text)) = &*last
            && time.elapsed() < CACHE_TIME
        {
            return text.clone();
        }
        // Update the time before the scrape, so that a caller that is cancelled also counts against the rate limit.
        last.get_or_insert_with(|| (Instant::now(), String::new()))
            .0 = Instant::now();
        let site = members.get(Kind::Site);
        let (of_site, of_arbiter) = tokio::join!(scrape(site), scrape(members.get(Kind::Arbiter)));
        let quota = site.and_then(|site| space_quota(&site.launch.flags));
        let mut families = Families::default();
        families.add(&of_site, &format!("site-{region}"), quota);
        families.add(&of_arbiter, "arbiter", None);
        last.insert((Instant::now(), families.into_text()))
            .1
            .clone()
    }
}

async fn scrape(member: Option<&MemberConfig>) -> String {
    let Some(member) = member else {
        return String::new();
    };
    let result = timeout(SCRAPE_TIMEOUT, fetch(member)).await;
    result
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .unwrap_or_else(|error| {
            tracing::debug!(
                cluster = member.launch.kind.name(),
                "cannot read etcd's metrics: {error:#}"
            );
            String::new()
        })
}

async fn fetch(MemberConfig { launch, router, .. }: &MemberConfig) -> Result<String> {
    // Try the socket first, because a member that has this socket serves no HTTP on its port.
    let socket = launch.dir.join(launch.kind.name()).join(HTTP_SOCKET);
    if let Ok(stream) = UnixStream::connect(socket).await {
        return get(stream).await;
    }
    let chain = pem::chain(&launch.identity.cert)?;
    let key = pem::private_key(&launch.identity.key)?;
    let config = tls::client_builder(&launch.ca, &[])?.with_client_auth_cert(chain, key)?;
    let name = ServerName::try_from(launch.client.host().to_owned())?;
    let stream = Connector::connect(&**router, &launch.client.to_string()).await?;
    get(TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await?)
    .await
}

async fn get(stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<String> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let request = Request::get("/metrics").header(header::HOST, "localhost");
        let response = sender.send_request(request.body(String::new())?).await?;
        ensure!(response.status().is_success(), "{}", response.status());
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await;
        let bytes = body.map_err(|error| anyhow!(error))?.to_bytes();
        Ok(String::from_utf8(bytes.into())?)
    };
    tokio::join!(exchange, connection).0
}

/// The lines of each metric family. The text format allows only one group of lines and one header per family, so the two
/// members' lines have to be merged.
#[derive(Default)]
struct Families(BTreeMap<String, String>);

impl Families {
    /// Adds a member's `text`, with a label for its `cluster`.
    ///
    /// That is the only new label, and it is the same for all members of a cluster, because etcd's usual alerting rules
    /// aggregate `without (instance)`. `quota` replaces etcd's own quota with the lower quota that the hub enforces.
    fn add(&mut self, text: &str, cluster: &str, quota: Option<u64>) {
        for family in text.split("# HELP ") {
            if !PREFIXES.iter().any(|prefix| family.starts_with(prefix)) {
                continue;
            }
            let mut lines = family.lines();
            let Some((help, kind)) = lines.next().zip(lines.next()) else {
                continue;
            };
            let name = help.split(' ').next().unwrap_or_default();
            let group = self
                .0
                .entry(name.to_owned())
                .or_insert_with(|| format!("# HELP {help}\n{kind}\n"));
            for line in lines {
                let Some((series, rest)) = line.split_once(['{', ' ']) else {
                    continue;
                };
                let rest = match quota {
                    Some(quota) if series == QUOTA => format!("}} {quota}"),
                    _ if line.contains('{') => format!(",{rest}"),
                    _ => format!("}} {rest}"),
                };
                *group += &format!("{series}{{etcd_cluster=\"{cluster}\"{rest}\n");
            }
        }
    }

    fn into_text(self) -> String {
        self.0.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_members_share_each_header_and_report_the_enforced_quota() {
        let time = "# HELP etcd_time A.\n# TYPE etcd_time histogram\n";
        let quota = format!("# HELP {QUOTA} B.\n# TYPE {QUOTA} gauge\n");
        let process =
            "# HELP process_open_fds C.\n# TYPE process_open_fds gauge\nprocess_open_fds 7\n";
        let text = format!("{quota}{QUOTA} 9\n{time}etcd_time_bucket{{le=\"1\"}} 2\n{process}");
        let mut families = Families::default();
        families.add(&text, "site-us", Some(8));
        families.add(&text, "arbiter", None);
        let expected = format!(
            "{quota}{QUOTA}{{etcd_cluster='site-us'}} 8\n{QUOTA}{{etcd_cluster='arbiter'}} 9\n\
             {time}etcd_time_bucket{{etcd_cluster='site-us',le='1'}} 2\netcd_time_bucket{{etcd_cluster='arbiter',le='1'}} 2\n"
        );
        assert_eq!(families.into_text().replace('"', "'"), expected);
    }
}
