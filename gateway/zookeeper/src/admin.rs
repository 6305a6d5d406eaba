//! Four-letter words, and their JSON form at `/commands/NAME`.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Response, StatusCode, header, request::Parts};
use meridian_runtime::browser::Verdict;
use serde_json::{Value, json};

use crate::{
    frontend::{Frontend, Traffic},
    store::{EPHEMERALS, NODES},
};

/// Clients detect features by this version, and some parse the date with a strict pattern.
const VERSION: &str = concat!("3.8.0-meridian-", env!("CARGO_PKG_VERSION"), ", built on 01/01/1970 00:00 UTC");

/// Each word and its long name.
const COMMANDS: [(&str, &str); 14] = [
    ("conf", "configuration"),
    ("cons", "connections"),
    ("crst", "connection_stat_reset"),
    ("dump", "dump"),
    ("envi", "environment"),
    ("isro", "is_read_only"),
    ("mntr", "monitor"),
    ("ruok", "ruok"),
    ("srst", "stat_reset"),
    ("srvr", "server_stats"),
    ("stat", "stats"),
    ("wchc", "watches"),
    ("wchp", "watches_by_path"),
    ("wchs", "watch_summary"),
];

/// Listings of watches and ephemeral nodes end after about this many bytes.
const LISTING_BYTES_MAX: usize = 8 << 20;

/// A command's result as text and as JSON.
type Report = (String, Value);

/// Returns the reply to a word, or `None` if there is no such word.
pub(crate) fn four_letter_word(frontend: &Frontend, word: &str) -> Option<String> {
    let known = COMMANDS.iter().any(|(known, _)| *known == word);
    known.then(|| run(frontend, word).map_or_else(|(_, error)| error + "\n", |(text, _)| text))
}

pub(crate) fn respond(frontend: &Frontend, request: &Parts) -> Response<Bytes> {
    let cors = match frontend.config.browsers.check(request) {
        Verdict::Allow(cors) => cors,
        Verdict::Respond(response) => return response,
    };
    let name = request.uri.path().strip_prefix("/commands/").unwrap_or_default();
    let (word, name) = COMMANDS.into_iter().find(|names| name == names.0 || name == names.1).unwrap_or(("", name));
    let (status, mut body, error) = match run(frontend, word) {
        Ok((_, body)) => (StatusCode::OK, body, None),
        Err((status, error)) => (status, json!({}), Some(error)),
    };
    body["command"] = name.into();
    body["error"] = error.into();
    let response = Response::builder().status(status).header(header::CONTENT_TYPE, "application/json");
    cors.apply(response.body(format!("{body:#}\n").into()).expect("the header is valid"))
}

fn run(frontend: &Frontend, word: &str) -> Result<Report, (StatusCode, String)> {
    let Frontend { config, state, writer, .. } = frontend;
    let hex = |session: i64| format!("{session:#x}");
    Ok(match word {
        "" => return Err((StatusCode::NOT_FOUND, "Unknown command".to_owned())),
        _ if !config.commands.iter().any(|enabled| enabled == word || enabled == "*") => {
            return Err((StatusCode::FORBIDDEN, format!("{word} is not executed because it is not in the whitelist.")));
        }
        "ruok" => ("imok".to_owned(), json!({})),
        "envi" => {
            let fields = json!({ "zookeeper.version": VERSION, "host.name": writer.engine.node() });
            (format!("Environment:\n{}", lines(&fields, "", "=")), fields)
        }
        _ if !writer.is_ready() => {
            let error = "This ZooKeeper instance is not currently serving requests";
            return Err((StatusCode::SERVICE_UNAVAILABLE, error.to_owned()));
        }
        "isro" if writer.is_cut_off() => ("ro".to_owned(), json!({ "read_only": true })),
        "isro" => ("rw".to_owned(), json!({ "read_only": false })),
        "conf" => {
            let (port, min, max) = (frontend.address.port(), config.min_session_timeout.as_millis(), config.max_session_timeout.as_millis());
            (
                format!("clientPort={port}\ntickTime=2000\nminSessionTimeout={min}\nmaxSessionTimeout={max}\nserverId=0\n"),
                json!({ "client_port": port, "tick_time": 2000, "min_session_timeout": min, "max_session_timeout": max, "server_id": 0 }),
            )
        }
        "mntr" => {
            let mut fields = monitor(frontend);
            let text = format!("zk_version\t{VERSION}\n{}", lines(&fields, "zk_", "\t"));
            fields["version"] = VERSION.into();
            (text, fields)
        }
        "srvr" => server_stats(frontend, (String::new(), json!({}))),
        "stat" => {
            let (text, fields) = connections(frontend);
            server_stats(frontend, (format!("Clients:\n{text}"), fields))
        }
        "cons" => connections(frontend),
        "srst" => {
            *frontend.traffic.lock() = Traffic::default();
            ("Server stats reset.\n".to_owned(), json!({}))
        }
        "crst" => {
            for peer in state.sessions.lock().connections.values() {
                peer.update(|shared| (shared.received, shared.sent) = (0, 0));
            }
            ("Connection stats reset.\n".to_owned(), json!({}))
        }
        "wchs" => {
            let (connections, paths, watches) = state.watches.lock().counts();
            (
                format!("{connections} connections watching {paths} paths\nTotal watches:{watches}\n"),
                json!({ "num_connections": connections, "num_paths": paths, "num_total_watches": watches }),
            )
        }
        "wchc" => listing("session_id_to_watched_paths", state.watches.lock().list().map(|(id, path)| (hex(id), path.to_owned()))),
        "wchp" => listing("path_to_session_ids", state.watches.lock().list().map(|(id, path)| (path.to_owned(), hex(id)))),
        _ => {
            let names = state.journal.read().store.names(EPHEMERALS);
            let nodes = names.iter().filter_map(|name| name.split_at_checked(16));
            let nodes = nodes.map(|(id, path)| (format!("0x{}", id.trim_start_matches('0')), path.to_owned()));
            let (text, fields) = listing("session_id_to_ephemeral_paths", nodes);
            (format!("ephemeral nodes dump:\n{text}"), fields)
        }
    })
}

fn monitor(frontend: &Frontend) -> Value {
    let (state, traffic) = (&frontend.state, *frontend.traffic.lock());
    let journal = state.journal.read();
    let connections = &state.sessions.lock().connections;
    let average_us = traffic.latency_sum.as_micros() / u128::from(traffic.latency_samples.max(1));
    json!({
        "server_state": if frontend.writer.is_cut_off() { "read-only" } else { "standalone" },
        "min_latency": traffic.latency_min.unwrap_or_default().as_millis(),
        "avg_latency": average_us as f64 / 1000.0,
        "max_latency": traffic.latency_max.as_millis(),
        "packets_received": traffic.received,
        "packets_sent": traffic.sent,
        "num_alive_connections": connections.len(),
        "outstanding_requests": connections.values().map(|peer| peer.shared.lock().in_flight).sum::<usize>(),
        "last_processed_zxid": journal.position.zxid,
        // ZooKeeper counts the root twice.
        "znode_count": journal.store.count(NODES) + 1,
        "ephemerals_count": journal.store.count(EPHEMERALS),
        "watch_count": state.watches.lock().counts().2,
        "uptime": state.uptime_ms(),
    })
}

fn server_stats(frontend: &Frontend, (clients, mut fields): Report) -> Report {
    let stats = monitor(frontend);
    let text = format!(
        "Zookeeper version: {VERSION}\n{clients}Latency min/avg/max: {}/{}/{}\nReceived: {}\nSent: {}\n\
         Connections: {}\nOutstanding: {}\nZxid: {:#x}\nMode: {}\nNode count: {}\n",
        stats["min_latency"],
        stats["avg_latency"],
        stats["max_latency"],
        stats["packets_received"],
        stats["packets_sent"],
        stats["num_alive_connections"],
        stats["outstanding_requests"],
        stats["last_processed_zxid"].as_i64().unwrap_or_default(),
        plain(&stats["server_state"]),
        stats["znode_count"],
    );
    fields["version"] = VERSION.into();
    fields["read_only"] = frontend.writer.is_cut_off().into();
    fields["node_count"] = stats["znode_count"].clone();
    fields["server_stats"] = stats;
    (text, fields)
}

fn connections(frontend: &Frontend) -> Report {
    let peers: Vec<_> = frontend.state.sessions.lock().connections.values().cloned().collect();
    let reports = peers.iter().map(|peer| {
        let shared = peer.shared.lock();
        let (address, session, timeout) = (peer.address, peer.session, peer.timeout.as_millis());
        let (queued, received, sent) = (shared.in_flight, shared.received, shared.sent);
        let fields = json!({
            "remote_socket_address": address,
            "outstanding_requests": queued,
            "packets_received": received,
            "packets_sent": sent,
            "session_id": session,
            "session_timeout": timeout,
        });
        (format!(" /{address}[1](queued={queued},recved={received},sent={sent},sid={session:#x},to={timeout})\n"), fields)
    });
    let (text, fields): (String, Vec<_>) = reports.unzip();
    (text + "\n", json!({ "connections": fields }))
}

/// Groups pairs by their first element.
fn listing(name: &str, pairs: impl Iterator<Item = (String, String)>) -> Report {
    let (mut groups, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
    for (group, item) in pairs {
        bytes += group.len() + item.len();
        if bytes > LISTING_BYTES_MAX {
            break;
        }
        groups.entry(group).or_default().push(item);
    }
    let text = groups.iter().map(|(group, items)| format!("{group}\n\t{}\n", items.join("\n\t")));
    (text.collect(), json!({ name: groups }))
}

fn lines(fields: &Value, prefix: &str, separator: &str) -> String {
    let fields = fields.as_object().into_iter().flatten();
    fields.map(|(name, value)| format!("{prefix}{name}{separator}{}\n", plain(value))).collect()
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
