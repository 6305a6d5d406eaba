//! `meridian history` and `meridian undo`. The status page's part is in `tests/browser`.

mod access;
mod protocols;
mod scale;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::SocketAddr,
    process::Stdio,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::etcdserverpb::PutRequest;
use meridian_tests::{
    client::Client,
    expect::same,
    gateway::{binary, run_cli},
    installation::{Installation, Plan},
    process::clean_command,
    request::{delete_all, get, list, op_put, put, txn},
    users::PASSWORD,
    watching::{self, WatchStream},
};
use serde_json::{Value, json};

/// Runs a command that must exit with `code` and print `expected`.
fn run(admin: SocketAddr, line: &str, code: i32, expected: &str) -> Result<String> {
    let line = format!("{line} --admin {admin}");
    let arguments: Vec<_> = line
        .split(' ')
        .map(|word| word.replace("PASSWORD", PASSWORD))
        .collect();
    let (status, output) = run_cli(
        &arguments.iter().map(String::as_str).collect::<Vec<_>>(),
        &[],
    )?;
    let tail = &output[output.floor_char_boundary(output.len().saturating_sub(2000))..];
    ensure!(
        status == Some(code) && output.contains(expected),
        "{line}: {status:?}, without {expected:?}:\n{tail}"
    );
    Ok(output)
}

fn changes(admin: SocketAddr, arguments: &str) -> Result<Vec<Value>> {
    let output = run(admin, &format!("history {arguments} --json"), 0, "")?;
    Ok(output
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect())
}

/// Runs the command that an undo has printed to undo itself.
fn take_back(output: &str) -> Result<()> {
    let (_, line) = output
        .trim()
        .rsplit_once("To undo this: meridian undo")
        .context("no command")?;
    let script = format!("\"$0\" undo --yes {line}");
    let output = std::process::Command::new("bash")
        .args(["-c", &script])
        .arg(binary())
        .output()?;
    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(())
}

async fn contents(client: &Client, prefix: &'static str) -> Result<Vec<(Bytes, Bytes)>> {
    let found = client.range(list(&prefix.into())).await?.kvs;
    Ok(found.into_iter().map(|kv| (kv.key, kv.value)).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_prefix_returns_behind_a_hub_while_clients_run() -> Result<()> {
    let mut regions = Installation::start(&Plan::one_site(&[("eu", 1)])?).await?;
    let eu = regions.gateways[0].connect()?;
    for batch in 0..100 {
        eu.txn(txn((0..100)
            .map(|n| op_put(format!("app/{batch}/{n}"), "v"))
            .collect()))
            .await?;
    }
    let hostile = "app/\x1b]0;title\x07\n'$(false)\u{9b}";
    eu.write(hostile, "\x1b[2J\nsecond line").await?;
    let good = contents(&eu, "app/").await?;
    let lease = eu.grant(600).await?;
    eu.put(PutRequest {
        lease,
        ..put("app/lock", "mine")
    })
    .await?;
    // The hub gives revisions that it receives at once the same time.
    let time = changes(regions.hubs[0].process.admin, "app/lock")?[0]["time"]
        .as_str()
        .context("no time")?
        .to_owned();
    let deleted = eu
        .delete(delete_all(&"app/".into()))
        .await?
        .header
        .context("no header")?
        .revision;
    eu.write("app/stray", "x").await?;
    eu.write("other", "new").await?;

    // This node has seen none of it. The past comes from etcd, and its times and authors from the hub.
    let late = regions.add_gateway("ap", "").await?;
    regions.ready().await?;
    let admin = regions.gateways[late].process.admin;
    let found = changes(admin, "app/7/7")?;
    let author = json!({"address": "127.0.0.1", "region": "eu", "protocol": "etcd"});
    same("the changes", found.len(), 2)?;
    let last = &found[1];
    same(
        "the delete",
        [&last["operation"], &last["revision"], &last["author"]],
        [&json!("delete"), &json!(deleted), &author],
    )?;
    same(
        "a later start",
        changes(admin, &format!("app/7/7 --since {deleted}"))?.len(),
        1,
    )?;
    same(
        "an earlier end",
        changes(admin, &format!("app/7/7 --until {}", deleted - 1))?.len(),
        1,
    )?;
    let text = run(
        admin,
        "history --prefix app/\x1b",
        0,
        "app/\\x1b]0;title\\x07\\x0a'$(false)\\xc2\\x9b",
    )?;
    ensure!(
        text.contains("\n  - \\x1b[2J\n  - second line")
            && !text.contains(['\x1b', '\x07', '\u{9b}']),
        "{text:?}"
    );
    same(
        "the time",
        &changes(admin, "app/lock")?[0]["time"],
        &json!(time),
    )?;

    let (mut watch, _) = WatchStream::start(&eu, watching::of_key("app/7/7")).await?;
    let command = format!("undo --prefix app/ --to {time}");
    run(
        admin,
        &format!("{command} --dry-run"),
        0,
        "10001 to put, 1 to delete, 1 skipped",
    )?;
    run(admin, &command, 1, "not confirmed")?;
    same("the keys before", contents(&eu, "app/").await?.len(), 1)?;
    let started = Instant::now();
    let output = run(
        admin,
        &format!("{command} --yes"),
        0,
        "skip    app/lock: has a lease",
    )?;
    println!("10,000 keys were back after {:.1?}", started.elapsed());
    ensure!(contents(&eu, "app/").await? == good, "the prefix differs");
    watch.events(1).await?;
    same(
        "another key",
        eu.range(get("other")).await?.kvs[0].value.clone(),
        "new",
    )?;
    same(
        "the author",
        &changes(regions.gateways[0].process.admin, "app/7/7")?[2]["author"]["protocol"],
        &json!("admin"),
    )?;
    run(
        admin,
        &format!("{command} --yes"),
        0,
        "0 to put, 0 to delete",
    )?;

    // Taking it back keeps what clients have written since.
    eu.write("app/7/7", "later").await?;
    take_back(&output)?;
    same(
        "the keys",
        contents(&eu, "app/").await?,
        [("app/7/7", "later"), ("app/stray", "x")]
            .map(|(key, value)| (Bytes::from(key), Bytes::from(value))),
    )?;

    // A key that changes while the operator reads the plan stays as it is.
    let mut undo = clean_command(&binary());
    undo.args([
        "undo",
        "--prefix=app/7/",
        &format!("--revision={deleted}"),
        &format!("--admin={admin}"),
    ]);
    let mut undo = undo
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut stdout = BufReader::new(undo.stdout.take().context("no stdout")?);
    let mut text = String::new();
    while !text.contains("99 to put") {
        ensure!(stdout.read_line(&mut text)? > 0, "{text}");
    }
    eu.write("app/7/8", "meanwhile").await?;
    undo.stdin.take().context("no stdin")?.write_all(b"y\n")?;
    stdout.read_to_string(&mut text)?;
    same("the exit code", undo.wait()?.code(), Some(1))?;
    for expected in [
        "app/7/7: changed again",
        "app/7/8: changed meanwhile",
        "Changed 98 keys, skipped 1",
    ] {
        ensure!(text.contains(expected), "{expected} is not in {text}");
    }
    same(
        "that key",
        eu.range(get("app/7/8")).await?.kvs[0].value.clone(),
        "meanwhile",
    )?;

    run(
        admin,
        &format!("undo app/lock --revision {deleted} --include-leased --yes"),
        0,
        "Changed 1 keys",
    )?;
    same(
        "the lease",
        eu.range(get("app/lock")).await?.kvs[0].lease,
        lease,
    )?;
    take_back(&run(
        admin,
        &format!("undo --prefix app/\x1b --to {time} --yes"),
        0,
        "Changed 1 keys",
    )?)?;
    same("the hostile key", eu.range(get(hostile)).await?.count, 0)?;

    eu.compact_at(deleted).await?;
    run(
        admin,
        &format!("{command} --yes"),
        1,
        &format!("reaches back to revision {deleted}"),
    )?;
    run(
        admin,
        "history app/7/7",
        0,
        "Older changes are no longer available",
    )?;
    run(
        admin,
        "undo --prefix app/ --to 1day",
        1,
        "no times from that far back",
    )
    .map(drop)
}
