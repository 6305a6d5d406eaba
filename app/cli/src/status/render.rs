//! Formats status documents for a terminal.
//!
//! Nodes with other roles or of other releases report different fields. The JSON is therefore not parsed
//! into types, and a row whose fields are missing is left out.

use std::time::Duration;

use meridian_admin::mirror as mirror_page;
use meridian_mirror::status::{MirrorStatus, State};
use meridian_runtime::unix_secs;
use serde::Deserialize;
use serde_json::Value;

/// Replaces each `{field}` of `template`. The field's name determines its unit.
fn fill(object: &Value, template: &str) -> Option<String> {
    let mut parts = template.split(['{', '}']);
    let mut text = parts.next()?.to_owned();
    while let Some(field) = parts.next() {
        text += &match &object[field] {
            Value::Null => return None,
            Value::String(value) => value.clone(),
            value if field.contains("bytes") => bytes(value.as_f64()?),
            value if field.ends_with("_seconds") => {
                humantime::format_duration(Duration::from_secs(value.as_u64()?)).to_string()
            }
            value if value.is_f64() => format!("{:.2}", value.as_f64()?),
            value => value.to_string(),
        };
        if field.ends_with("_ms") {
            text += " ms";
        }
        text += parts.next()?;
    }
    Some(text)
}

fn fill_or(object: &Value, template: &str, fallback: &str) -> String {
    fill(object, template).unwrap_or_else(|| fallback.to_owned())
}

/// Concatenates the templates whose fields exist.
fn fill_any(object: &Value, templates: &[&str]) -> String {
    String::from_iter(templates.iter().filter_map(|part| fill(object, part)))
}

fn bytes(mut amount: f64) -> String {
    let mut text = format!("{amount} B");
    for unit in ["KiB", "MiB", "GiB", "TiB"] {
        // Anything that would round to 1024.0 belongs to the next unit.
        if amount >= 1023.95 {
            amount /= 1024.0;
            text = format!("{amount:.1} {unit}");
        }
    }
    text
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Formats `/status.json`. Returns `None` for any other document.
pub(super) fn page(status: &Value) -> Option<String> {
    let mut page = Page(Vec::new());
    page.row(
        "node",
        fill(status, "{node} (meridian {version}, up {uptime_seconds})")?,
    );
    page.row("region", fill(status, "{region}"));
    page.row("role", fill_any(status, &["{role}", ", {mode}"]));
    let ready = status["problems"].get(0).map_or("yes", |_| "DEGRADED");
    page.row("ready", fill_or(status, "no: {not_ready}", ready));
    for problem in items(&status["problems"]) {
        page.row("PROBLEM", problem.as_str().map(str::to_owned));
    }
    let failover = &status["failover"];
    if let Some(automatic) = failover["automatic"].as_bool() {
        let kind = match automatic {
            true => fill_or(
                failover,
                "automatic, {in_sync} is in sync",
                "automatic, no standby is in sync",
            ),
            false => "manual".to_owned(),
        };
        page.row(
            "failover",
            Some(kind + &fill_or(failover, "; durability: {durability}", "")),
        );
    }
    let rejected = "WARNING: {count} records ignored, the last {last}";
    page.row(
        "topology",
        fill(&status["rejected_topology_records"], rejected),
    );
    if status["listen"].is_string() {
        page.gateway(status);
    }
    let clients = "{listen}, {mode}, {connections} connections, {watches} watches";
    let tree = "{nodes} nodes, {ephemerals} ephemeral, zxid {zxid}, backlog {backlog_bytes}";
    page.row("zookeeper", fill(&status["zookeeper"], clients));
    page.row("", fill(&status["zookeeper"], tree));
    if let Some(role) = fill(&status["election"], "{role}") {
        let hubs =
            Vec::from_iter(items(&status["election"]["hubs"]).filter_map(Value::as_str)).join(", ");
        let elected = fill_or(&status["election"], "{elected}", "UNKNOWN");
        page.row(
            "election",
            format!("{role} (hubs: {hubs}; elected: {elected})"),
        );
    }
    if status["link"].is_object() {
        page.link(&status["link"]);
        page.peers(&status["link"]);
    }
    if let Ok(mirror) = MirrorStatus::deserialize(&status["mirror"]) {
        for (name, value) in mirror_page::rows(&mirror, unix_secs()) {
            page.row(name, value);
        }
    }
    if status["home"].is_object() {
        page.home(status);
    }
    Some(page.0.join("\n"))
}

struct Page(Vec<String>);

impl Page {
    fn row(&mut self, name: &str, value: impl Into<Option<String>>) {
        if let Some(value) = value.into() {
            self.0.push(format!("{name:<12} {value}"));
        }
    }

    fn gateway(&mut self, status: &Value) {
        let mut row = |name, template| self.row(name, fill_or(status, template, "unknown"));
        row("epoch", "{epoch}");
        row("revision", "{revision}");
        row("staleness", "{staleness_ms}");
        row(
            "replica",
            "{keys} keys, {replica_bytes}, history from revision {history_from}",
        );
        row("listen", "{listen}");
        row("connections", "{connections}");
        row("watchers", "{watchers} on {watch_streams} streams");
    }

    fn link(&mut self, link: &Value) {
        let mut summary = fill_or(link, "{role}", "");
        if link["role"] != "hub" {
            summary += &fill_or(link, ", hub {hub}", ", NO HUB");
        }
        summary += &match link["source"].as_str() {
            None | Some("none") => ", NO LOG".to_owned(),
            Some(source) => format!(", log from the {source}"),
        };
        self.row("link", summary);
        let role = link["hub_role"].as_str().map(|role| match role {
            "paused" => "paused for a switchover",
            "superseded" => "rejects all requests: a newer epoch exists",
            "waiting" => "not elected; forwards calls",
            "unknown" => "not determined yet",
            other => other,
        });
        self.row("hub role", role.map(str::to_owned));
        self.row("delegate", fill(link, "{delegate} (term {term})"));
        let at = "revision {position} of {head}, epoch {epoch}: {lag_revisions} revisions";
        self.row("position", fill_any(link, &[at, ", {lag_ms}", " behind"]));
        self.row("wan", fill(link, "{wan_in_bytes} in, {wan_out_bytes} out"));
        self.row("lan", fill(link, "{lan_in_bytes} in, {lan_out_bytes} out"));
        self.row("log readers", fill(link, "{subscribers}"));
        let (readers, pronoun) = match link["direct_members"].as_u64() {
            None | Some(0) => (None, ""),
            Some(1) => (Some("1 gateway reads".to_owned()), "its"),
            Some(count) => (Some(format!("{count} gateways read")), "their"),
        };
        let cause =
            format!(" directly from the hub, because {pronoun} region's delegate is unreachable");
        self.row("", readers.map(|readers| readers + &cause));
        let compression = "{compression_ratio} ({raw_bytes} to {coded_bytes})";
        self.row("compression", fill(link, compression));
        let window = ["{window_bytes}", ", from revision {window_first}"];
        self.row("window", fill_any(link, &window));
        self.row(
            "snapshot",
            fill(&link["snapshot"], "{keys_done} of {keys_total} keys"),
        );
    }

    fn peers(&mut self, link: &Value) {
        for peer in items(&link["peers"]) {
            let kind = if peer["wan"] == true { "WAN" } else { "LAN" };
            let (rtt, spread) = ("  rtt {rtt_ms}", " (min {rtt_min_ms}, jitter {jitter_ms})");
            let traffic = "  {bytes_received} in, {bytes_sent} out";
            self.0
                .push(fill_any(peer, &["  {peer}  ", kind, rtt, spread, traffic]));
        }
        for region in items(&link["regions"]) {
            let delegate = fill_or(region, "delegate {delegate} (term {term})", "NO DELEGATE");
            self.0
                .push(fill_or(region, "  region {region}: ", "") + &delegate);
            for node in items(&region["nodes"]) {
                let parts = ["    {name}  at revision {position}", ", log from {source}"];
                let mut line = fill_any(node, &parts);
                if let (Some(at), Some(head)) = (node["mirrored"].as_u64(), link["head"].as_u64()) {
                    line += &format!(
                        "; its mirror is at {at}, {} behind",
                        head.saturating_sub(at)
                    );
                }
                self.0.push(line);
            }
        }
    }

    fn home(&mut self, status: &Value) {
        let home = &status["home"];
        let mut summary = fill_any(home, &["{kind}", " {version}"]);
        if home["replicated"] != true {
            summary += ", not replicated";
        }
        summary += match status["home_has_leader"] == true {
            true => ", has a leader",
            false => ", NO LEADER",
        };
        self.row("home", summary + &fill_or(status, ": {home_error}", ""));
        for endpoint in items(&home["endpoints"]) {
            let (health, error) = match endpoint["healthy"] == true {
                true => ("  healthy", ""),
                false => ("  NOT HEALTHY", ": {last_error}"),
            };
            self.0.push(fill_any(
                endpoint,
                &[
                    "  {url}",
                    "  {version}",
                    health,
                    error,
                    "; WARNING: {warning}",
                ],
            ));
        }
    }
}

/// Formats `/status-all.json` with one row per node. Returns `None` for any other document.
pub(super) fn table(all: &Value) -> Option<String> {
    let header =
        "node,role,log from,revision,lag,staleness,rtt,wan in/out,lan in/out,ratio,mirror,ready";
    let mut rows = Vec::from_iter(all["nodes"].as_array()?.iter().map(cells));
    rows.sort();
    rows.insert(0, header.split(',').map(str::to_owned).collect());
    let mut lines = vec![String::new(); rows.len()];
    for column in 0..rows[0].len() {
        // A row's last cell may be long, so it does not affect the column's width.
        let padded = rows.iter().filter(|row| column + 1 < row.len());
        let width = padded.map(|row| row[column].len()).max().unwrap_or(0);
        for (line, row) in lines.iter_mut().zip(&rows) {
            line.extend(row.get(column).map(|cell| format!("{cell:<width$}  ")));
        }
    }
    Some(Vec::from_iter(lines.iter().map(|line| line.trim_end())).join("\n"))
}

fn cells(node: &Value) -> Vec<String> {
    let cell = |object, template| fill_or(object, template, "-");
    let (name, status) = (cell(node, "{region}/{node}"), &node["status"]);
    let Some(mut role) = fill(status, "{role}") else {
        let reason = fill_or(node, "{missing}", "invalid status");
        return vec![name, format!("NO RESPONSE: {reason}")];
    };
    let link = &status["link"];
    if link["role"] != status["role"] {
        role += &fill_or(link, ", {role}", "");
    }
    let source = match link["source"] == "delegate" {
        true => &link["delegate"],
        false => &link["hub"],
    };
    let source = items(&link["peers"]).find(|peer| peer["peer"] == *source);
    let mirror = match MirrorStatus::deserialize(&status["mirror"]) {
        Ok(mirror) if mirror.state == State::Following => {
            format!("{} behind", mirror.lag_revisions)
        }
        Ok(mirror) => mirror_page::state_name(mirror.state).to_owned(),
        Err(_) => "-".to_owned(),
    };
    let problem = status["problems"][0].as_str();
    let ready = problem.map_or("yes".to_owned(), |problem| format!("DEGRADED: {problem}"));
    vec![
        name,
        role,
        cell(link, "{source}"),
        fill_or(status, "{revision}", &cell(link, "{position}")),
        cell(link, "{lag_revisions}") + &fill_or(link, " ({lag_ms})", ""),
        cell(status, "{staleness_ms}"),
        cell(source.unwrap_or_default(), "{rtt_ms}"),
        cell(link, "{wan_in_bytes} / {wan_out_bytes}"),
        cell(link, "{lan_in_bytes} / {lan_out_bytes}"),
        cell(link, "{compression_ratio}"),
        mirror,
        fill_or(status, "NO: {not_ready}", &ready),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn page_shows_the_node_and_the_problems_of_its_home() {
        let document = r#"{
        "version": "0.1.0", "role": "gateway", "uptime_seconds": 125, "not_ready": "too stale",
        "node": "gw-1", "region": "eu", "mode": "local", "epoch": 0, "revision": 42,
        "staleness_ms": 7, "home_has_leader": false, "home_error": "no connection",
        "home": {"kind": "etcd", "replicated": true, "version": "3.4.23", "endpoints": [
            {"url": "http://a:1", "version": "3.4.23", "healthy": true, "last_error": null, "warning": "upgrade to 3.4.26"},
            {"url": "http://b:1", "version": null, "healthy": false, "last_error": "refused", "warning": null}
        ]},
        "keys": 3, "replica_bytes": 1572864, "history_from": 2, "watchers": 5,
        "watch_streams": 2, "connections": 4, "listen": "127.0.0.1:12379", "later": true
    }"#;
        let expected = "\
node         gw-1 (meridian 0.1.0, up 2m 5s)
region       eu
role         gateway, local
ready        no: too stale
epoch        0
revision     42
staleness    7 ms
replica      3 keys, 1.5 MiB, history from revision 2
listen       127.0.0.1:12379
connections  4
watchers     5 on 2 streams
home         etcd 3.4.23, NO LEADER: no connection
  http://a:1  3.4.23  healthy; WARNING: upgrade to 3.4.26
  http://b:1  NOT HEALTHY: refused";
        assert_eq!(page(&document.parse().unwrap()).unwrap(), expected);
        assert_eq!(page(&json!({})), None);
    }

    fn hub() -> Value {
        json!({
            "version": "1", "role": "hub", "node": "hub", "region": "us", "uptime_seconds": 0,
            "failover": {"automatic": true, "in_sync": "eu", "durability": "standby"},
            "link": {
                "role": "hub", "source": "home", "position": 45, "head": 45, "direct_members": 1,
                "wan_in_bytes": 1023, "wan_out_bytes": (1 << 20) - 1,
                "peers": [{"peer": "eu/a", "wan": true, "rtt_ms": 80.2}],
                "regions": [{"region": "eu", "nodes": [{"name": "a", "position": 45, "mirrored": 40}]}],
            },
        })
    }

    #[test]
    fn page_shows_failover_and_links() {
        let page = page(&hub()).unwrap();
        for line in [
            "failover     automatic, eu is in sync; durability: standby",
            "1 gateway reads directly from the hub",
            "  eu/a  WAN  rtt 80.20 ms\n",
            "  region eu: NO DELEGATE\n    a  at revision 45; its mirror is at 40, 5 behind",
        ] {
            assert!(page.contains(line), "{page}");
        }
    }

    #[test]
    fn table_is_sorted_and_includes_nodes_that_do_not_respond() {
        let nodes = json!({"nodes": [
            {"region": "us", "node": "hub", "status": hub()},
            {"region": "eu", "node": "a", "missing": "timed out"},
        ]});
        let expected = "\
node    role  log from  revision  lag  staleness  rtt  wan in/out        lan in/out  ratio  mirror  ready
eu/a    NO RESPONSE: timed out
us/hub  hub   home      45        -    -          -    1023 B / 1.0 MiB  -           -      -       yes";
        assert_eq!(table(&nodes).unwrap(), expected);
    }
}
