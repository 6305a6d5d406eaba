//! Four-letter words, and their JSON form at `/commands/NAME`.

use std::{collections::BTreeMap, time::SystemTime};

use bytes::Bytes;
use http::{Response, StatusCode, header, request::Parts};
use meridian_runtime::{browser::Verdict, os::file_descriptors};
use serde_json::{Value, json};

use crate::{
    connection_handle::{ConnectionHandle, Traffic},
    frontend::Frontend,
    store::{EPHEMERALS, NODES, SESSIONS, parse_id},
};

/// Clients detect features by this version, and some parse the date with a strict pattern.
const VERSION: &str = concat!(
    "3.8.0-meridian-",
    env!("CARGO_PKG_VERSION"),
    ", built on 01/01/1970 00:00 UTC"
);

/// Each word and its long name.
const COMMANDS: [(&str, &str); 18] = [
    ("conf", "configuration"),
    ("cons", "connections"),
    ("crst", "connection_stat_reset"),
    ("dirs", "dirs"),
    ("dump", "dump"),
    ("envi", "environment"),
    ("gtmk", "get_trace_mask"),
    ("hash", "hash"),
    ("isro", "is_read_only"),
    ("mntr", "monitor"),
    ("ruok", "ruok"),
    ("srst", "stat_reset"),
    ("srvr", "server_stats"),
    ("stat", "stats"),
    ("stmk", "set_trace_mask"),
    ("wchc", "watches"),
    ("wchp", "watches_by_path"),
    ("wchs", "watch_summary"),
];

/// Listings of watches and ephemeral nodes end after about this many bytes.
const LISTING_BYTES_MAX: usize = 8 << 20;

/// A command's result as text and as JSON.
type CommandOutput = (String, Value);

/// `stat` shows fewer fields of a connection than `cons`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    Brief,
    Full,
}

/// Returns the reply to a word, or `None` if there is no such word.
pub(crate) async fn four_letter_word(frontend: &Frontend, word: &str) -> Option<String> {
    COMMANDS.iter().find(|(known, _)| *known == word)?;
    let result = run(frontend, word).await;
    Some(result.map_or_else(|(_, error)| error + "\n", |(text, _)| text))
}

pub(crate) async fn respond(frontend: &Frontend, request: &Parts) -> Response<Bytes> {
    let cors = match frontend.config.browsers.check(request) {
        Verdict::Allow(cors) => cors,
        Verdict::Respond(response) => return response,
    };
    let name = request
        .uri
        .path()
        .strip_prefix("/commands/")
        .unwrap_or_default();
    let (word, name) = COMMANDS
        .into_iter()
        .find(|names| name == names.0 || name == names.1)
        .unwrap_or(("", name));
    let (status, mut body, error) = match run(frontend, word).await {
        Ok((_, body)) => (StatusCode::OK, body, None),
        Err((status, error)) => (status, json!({}), Some(error)),
    };
    body["command"] = name.into();
    body["error"] = error.into();
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "application/json");
    cors.apply(
        response
            .body(format!("{body:#}\n").into())
            .expect("the header is valid"),
    )
}

async fn run(frontend: &Frontend, word: &str) -> Result<CommandOutput, (StatusCode, String)> {
    let Frontend {
        config,
        state,
        writer,
        ..
    } = frontend;
    let is_enabled =
        (config.settings.commands.iter()).any(|enabled| enabled == word || enabled == "*");
    if is_enabled && matches!(word, "ruok" | "isro" | "mntr" | "srvr" | "stat") {
        writer.check_space().await;
    }
    Ok(match word {
        "" => return Err((StatusCode::NOT_FOUND, "Unknown command".to_owned())),
        _ if !is_enabled => {
            return Err((
                StatusCode::FORBIDDEN,
                format!("{word} is not executed because it is not in the whitelist."),
            ));
        }
        "ruok" if writer.is_full() => {
            let error = "The home etcd is full, so writes fail. Compact and defragment it, and clear its alarm.";
            return Err((StatusCode::SERVICE_UNAVAILABLE, error.to_owned()));
        }
        "ruok" => ("imok".to_owned(), json!({})),
        // What ZooKeeper reports with tracing and digests turned off.
        "gtmk" | "stmk" => ("0".to_owned(), json!({ "tracemask": 0 })),
        "hash" => (String::new(), json!({ "digests": [] })),
        "envi" => {
            let fields = json!({ "zookeeper.version": VERSION, "host.name": writer.engine.node() });
            (format!("Environment:\n{}", lines(&fields, "", "=")), fields)
        }
        _ if !writer.is_ready() => {
            let error = "This ZooKeeper instance is not currently serving requests";
            return Err((StatusCode::SERVICE_UNAVAILABLE, error.to_owned()));
        }
        "isro" if writer.is_read_only() => ("ro".to_owned(), json!({ "read_only": true })),
        "isro" => ("rw".to_owned(), json!({ "read_only": false })),
        "conf" => configuration(frontend),
        "dirs" => {
            let data = writer.engine.status().replica_bytes;
            let fields =
                json!({ "datadir_size": data, "logdir_size": state.journal.read().backlog_bytes });
            (lines(&fields, "", ": "), fields)
        }
        "mntr" => {
            let mut fields = monitor(frontend);
            fields["approximate_data_size"] = writer.engine.status().replica_bytes.into();
            if let Some((open, max)) = file_descriptors() {
                fields["open_file_descriptor_count"] = open.into();
                fields["max_file_descriptor_count"] = max.into();
            }
            let text = format!("zk_version\t{VERSION}\n{}", lines(&fields, "zk_", "\t"));
            fields["version"] = VERSION.into();
            (text, fields)
        }
        "srvr" => server_stats(frontend, (String::new(), json!({}))),
        "stat" => {
            let (text, fields) = connections(frontend, Detail::Brief);
            server_stats(frontend, (format!("Clients:\n{text}"), fields))
        }
        "cons" => connections(frontend, Detail::Full),
        "srst" => {
            *frontend.traffic.lock() = Traffic::default();
            ("Server stats reset.\n".to_owned(), json!({}))
        }
        "crst" => {
            for conn in state.sessions.lock().connections.values() {
                conn.shared.lock().traffic = Traffic::default();
            }
            ("Connection stats reset.\n".to_owned(), json!({}))
        }
        "wchs" => {
            let (connections, paths, watches) = state.watches.lock().counts();
            (
                format!(
                    "{connections} connections watching {paths} paths\nTotal watches:{watches}\n"
                ),
                json!({ "num_connections": connections, "num_paths": paths, "num_total_watches": watches }),
            )
        }
        "wchc" => {
            let sessions = group(state.watches.lock().list(), |id, path| (id, path));
            let text = sessions
                .iter()
                .map(|(id, paths)| format!("{id:#x}\n\t{}\n", paths.join("\n\t")));
            (
                text.collect::<String>() + "\n",
                json!({ "session_id_to_watched_paths": sessions }),
            )
        }
        "wchp" => {
            let paths = group(state.watches.lock().list(), |id, path| (path, id));
            let text = paths.iter().map(|(path, ids)| {
                format!(
                    "{path}\n{}",
                    ids.iter()
                        .map(|id| format!("\t{id:#x}\n"))
                        .collect::<String>()
                )
            });
            (
                text.collect::<String>() + "\n",
                json!({ "path_to_session_ids": paths }),
            )
        }
        _ => dump(frontend),
    })
}

fn configuration(
    Frontend {
        config,
        address,
        connections_per_client,
        ..
    }: &Frontend,
) -> CommandOutput {
    let settings = [
        ("clientPort", "client_port", json!(address.port())),
        ("tickTime", "tick_time", json!(2000)),
        (
            "maxClientCnxns",
            "max_client_cnxns",
            json!(connections_per_client),
        ),
        (
            "minSessionTimeout",
            "min_session_timeout",
            json!(config.settings.min_session_timeout.as_millis()),
        ),
        (
            "maxSessionTimeout",
            "max_session_timeout",
            json!(config.settings.max_session_timeout.as_millis()),
        ),
        ("serverId", "server_id", json!(0)),
    ];
    let text = settings
        .iter()
        .map(|(name, _, value)| format!("{name}={value}\n"))
        .collect();
    (
        text,
        settings
            .into_iter()
            .map(|(_, name, value)| (name, value))
            .collect(),
    )
}

fn dump(frontend: &Frontend) -> CommandOutput {
    let names = frontend.state.journal.read().store.names(EPHEMERALS);
    let nodes = names
        .iter()
        .filter_map(|name| parse_id(name.get(..16)?).zip(name.get(16..)));
    let sessions = group(nodes, |id, path| (id, path));
    let mut text = format!(
        "ephemeral nodes dump:\nSessions with Ephemerals ({}):\n",
        sessions.len()
    );
    text.extend(
        sessions
            .iter()
            .map(|(id, paths)| format!("{id:#x}:\n\t{}\n", paths.join("\n\t"))),
    );
    (text, json!({ "session_id_to_ephemeral_paths": sessions }))
}

pub(crate) fn monitor(frontend: &Frontend) -> Value {
    let state = &frontend.state;
    let traffic = *frontend.traffic.lock();
    let journal = state.journal.read();
    let connections = &state.sessions.lock().connections;
    json!({
        "server_state": if frontend.writer.is_read_only() { "read-only" } else { "standalone" },
        "min_latency": traffic.latency_min.unwrap_or_default().as_millis(),
        "avg_latency": traffic.average_latency_us() as f64 / 1000.0,
        "max_latency": traffic.latency_max.as_millis(),
        "packets_received": traffic.received,
        "packets_sent": traffic.sent,
        "num_alive_connections": connections.len(),
        "outstanding_requests": connections.values().map(|conn| conn.shared.lock().in_flight).sum::<usize>(),
        "last_processed_zxid": journal.position.zxid,
        // ZooKeeper counts the root twice.
        "znode_count": journal.store.count(NODES) + 1,
        "ephemerals_count": journal.store.count(EPHEMERALS),
        "global_sessions": journal.store.count(SESSIONS),
        "watch_count": state.watches.lock().counts().2,
        "uptime": state.uptime_ms(),
    })
}

fn server_stats(frontend: &Frontend, (clients, mut fields): CommandOutput) -> CommandOutput {
    let mut stats = monitor(frontend);
    stats["num_alive_client_connections"] = stats["num_alive_connections"].clone();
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
    fields["read_only"] = frontend.writer.is_read_only().into();
    fields["node_count"] = stats["znode_count"].clone();
    fields["server_stats"] = stats;
    (text, fields)
}

fn connections(frontend: &Frontend, detail: Detail) -> CommandOutput {
    let conns: Vec<_> = frontend
        .state
        .sessions
        .lock()
        .connections
        .values()
        .cloned()
        .collect();
    let (text, list): (String, Vec<_>) = conns.iter().map(|conn| connection(conn, detail)).unzip();
    let mut fields = json!({ "connections": [], "secure_connections": [] });
    fields[if frontend.config.tls.is_some() {
        "secure_connections"
    } else {
        "connections"
    }] = list.into();
    (text + "\n", fields)
}

/// Tools match the text with patterns that need every field, in this order.
fn connection(conn: &ConnectionHandle, detail: Detail) -> CommandOutput {
    let unix_ms = |time: SystemTime| {
        time.duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis()
    };
    let shared = conn.shared.lock();
    let traffic = &shared.traffic;
    let stats = [
        ("queued", "outstanding_requests", json!(shared.in_flight)),
        ("recved", "packets_received", json!(traffic.received)),
        ("sent", "packets_sent", json!(traffic.sent)),
        ("sid", "session_id", json!(conn.session)),
        (
            "lop",
            "last_operation",
            json!(operation_name(shared.last_opcode)),
        ),
        ("est", "established", json!(unix_ms(conn.established))),
        ("to", "session_timeout", json!(conn.timeout.as_millis())),
        ("lcxid", "last_cxid", json!(shared.last_reply.0)),
        ("lzxid", "last_zxid", json!(shared.last_reply.1)),
        (
            "lresp",
            "last_response_time",
            json!(traffic.last_response.map_or(0, unix_ms)),
        ),
        (
            "llat",
            "last_latency",
            json!(traffic.latency_last.as_millis()),
        ),
        (
            "minlat",
            "min_latency",
            json!(traffic.latency_min.unwrap_or_default().as_millis()),
        ),
        (
            "avglat",
            "avg_latency",
            json!(traffic.average_latency_us() / 1000),
        ),
        (
            "maxlat",
            "max_latency",
            json!(traffic.latency_max.as_millis()),
        ),
    ];
    let mut text = Vec::new();
    let mut fields = json!({ "remote_socket_address": conn.address, "interest_ops": 1 });
    for (label, name, value) in stats
        .into_iter()
        .take_while(|(label, ..)| detail == Detail::Full || *label != "sid")
    {
        text.push(match value.as_i64() {
            Some(id) if label.ends_with("id") => format!("{label}={id:#x}"),
            _ => format!("{label}={}", plain(&value)),
        });
        fields[name] = value;
    }
    (
        format!(" /{}[1]({})\n", conn.address, text.join(",")),
        fields,
    )
}

/// Returns ZooKeeper's abbreviation for a common opcode.
fn operation_name(opcode: i32) -> &'static str {
    match opcode {
        0 => "SESS",
        1 | 15 | 19 | 21 => "CREA",
        2 => "DELE",
        3 => "EXIS",
        4 => "GETD",
        5 => "SETD",
        6 => "GETA",
        7 => "SETA",
        8 | 12 => "GETC",
        9 => "SYNC",
        11 => "PING",
        14 => "MULT",
        101 | 105 => "SETW",
        _ => "NA",
    }
}

/// Groups `(session, path)` pairs by session or by path. `order` turns each pair into `(key, item)`.
fn group<'a, K: Ord, V>(
    pairs: impl Iterator<Item = (i64, &'a str)>,
    order: fn(i64, String) -> (K, V),
) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let mut bytes = 0;
    for (id, path) in pairs {
        // A session id takes about 20 characters.
        bytes += 20 + path.len();
        if bytes > LISTING_BYTES_MAX {
            break;
        }
        let (key, item) = order(id, path.to_owned());
        groups.entry(key).or_default().push(item);
    }
    groups
}

fn lines(fields: &Value, prefix: &str, separator: &str) -> String {
    let fields = fields.as_object().into_iter().flatten();
    fields
        .map(|(name, value)| format!("{prefix}{name}{separator}{}\n", plain(value)))
        .collect()
}

fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}
