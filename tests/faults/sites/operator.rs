//! An operator who uses `history`, `undo` and the data page during a round. A request may fail, but not have a wrong result,
//! and no node may exceed its memory.

use std::{ffi::OsString, fs, net::SocketAddr, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_tests::{
    client::{Client, PASSWORD},
    expect::same,
    plain_http, request,
};
use serde_json::{Value, json};
use tokio::{
    process::Command,
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::deployment::{Deployment, memory_mib};

const INTERVAL: Duration = Duration::from_secs(5);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(40);
const KEYS: usize = 30;

pub(super) struct Operator {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<usize>>,
}

/// What reaches one machine, also while the campaign changes the [`Deployment`].
struct Terminal {
    etcd: Client,
    admin: SocketAddr,
    /// The program and the arguments that start `meridian` there.
    words: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
}

/// What the operator has seen of keys that were written, deleted and brought back.
struct Incident {
    expected: Vec<(String, String)>,
    deleted_at: i64,
    history: Vec<Value>,
    restored: Vec<(String, String)>,
    listed: Vec<Value>,
}

impl Operator {
    /// Starts to work on `machine`.
    pub(super) fn start(world: &Deployment, machine: usize, round: usize) -> Result<Self> {
        let command = world.machine(machine).command(&[]).into_std();
        let words = [command.get_program()]
            .into_iter()
            .chain(command.get_args());
        let variables = command
            .get_envs()
            .filter_map(|(name, value)| Some((name.into(), value?.into())));
        let terminal = Terminal {
            etcd: world.ports[machine].root()?,
            admin: world.machine(machine).admin(),
            words: words.map(OsString::from).collect(),
            variables: variables.collect(),
        };
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(terminal.work(round, stopped));
        Ok(Self { stop, task })
    }

    /// Returns the number of undos that were checked.
    pub(super) async fn check(self, world: &Deployment) -> Result<usize> {
        drop(self.stop);
        let undos = self.task.await??;
        let budget_mib = memory_mib().context("MERIDIAN_MEMORY_MIB is not set")?;
        for machine in world.gateways().into_iter().map(|n| world.machine(n)) {
            let status = fs::read_to_string(format!("/proc/{}/status", machine.process.id()?))?;
            let mut words = status
                .split_whitespace()
                .skip_while(|word| *word != "VmHWM:");
            let peak_mib = words.nth(1).context("no peak")?.parse::<u64>()? >> 10;
            ensure!(
                peak_mib <= budget_mib,
                "{} has used {peak_mib} of {budget_mib} MiB",
                machine.id
            );
        }
        Ok(undos)
    }
}

impl Terminal {
    async fn work(self, round: usize, mut stopped: oneshot::Receiver<()>) -> Result<usize> {
        let mut undos = 0;
        for number in 0.. {
            let prefix = format!("round/{round}/undo/{number}/");
            if let Ok(Ok(incident)) = timeout(ATTEMPT_TIMEOUT, self.delete_and_undo(&prefix)).await
            {
                incident
                    .check()
                    .with_context(|| format!("the operator's undo of {prefix}"))?;
                undos += 1;
                if undos == 1 {
                    // Either result is right, also a refusal. The peak of the node's memory shows what they have cost.
                    let _ = timeout(
                        ATTEMPT_TIMEOUT,
                        self.ask_for_everything(incident.deleted_at),
                    )
                    .await;
                }
            }
            tokio::select! {
                _ = &mut stopped => break,
                () = sleep(INTERVAL) => {}
            }
        }
        Ok(undos)
    }

    async fn delete_and_undo(&self, prefix: &str) -> Result<Incident> {
        let expected: Vec<_> = (0..KEYS)
            .map(|n| (format!("{prefix}{n:02}"), format!("value {n}")))
            .collect();
        let puts = expected
            .iter()
            .cloned()
            .map(|(key, value)| request::op_put(key, value));
        self.etcd.txn(request::txn(puts.collect())).await?;
        let all = prefix.to_owned().into();
        let deleted = self.etcd.delete(request::delete_all(&all)).await?;
        let deleted_at = deleted.header.context("no header")?.revision;
        let history = self.run(&["history", "--prefix", prefix]).await?;
        let (revision, user) = (deleted_at.to_string(), format!("root:{PASSWORD}"));
        self.run(&[
            "undo",
            "--prefix",
            prefix,
            "--revision",
            &revision,
            "--user",
            &user,
            "--yes",
        ])
        .await?;
        let stored = self.etcd.range(request::list(&all)).await?.kvs;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Incident {
            expected,
            deleted_at,
            history,
            restored: stored
                .iter()
                .map(|kv| (text(&kv.key), text(&kv.value)))
                .collect(),
            listed: self.click(prefix, json!({"list": {"after": ""}})).await?,
        })
    }

    async fn ask_for_everything(&self, revision: i64) {
        for command in [
            json!({"history": {}}),
            json!({"undo": {"to": revision.to_string()}}),
            json!({"search": {"text": "no such text"}}),
            json!("owners"),
        ] {
            let _ = self.click("", command).await;
        }
    }

    /// Runs `meridian`, and returns its lines.
    async fn run(&self, arguments: &[&str]) -> Result<Vec<Value>> {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]).args(arguments).arg("--json");
        command.env_clear().envs(self.variables.iter().cloned());
        let output = command
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        parse_lines(&output.stdout)
    }

    /// Sends a request of the data page, and returns the lines before the last.
    async fn click(&self, prefix: &str, command: Value) -> Result<Vec<Value>> {
        let printed = self.run(&["status", "--print-token"]).await?;
        let token = printed[0]["token"].as_str().context("no token")?;
        let body = json!({"interface": "page", "key": prefix, "prefix": true, "values": true, "limit": 200, "command": command});
        let mut request = plain_http::request(
            self.admin,
            http::Method::POST,
            "/keys",
            body.to_string().into(),
        )?;
        request
            .headers_mut()
            .insert("authorization", format!("Bearer {token}").parse()?);
        let mut lines = parse_lines(&plain_http::call(self.admin, request).await?.body)?;
        let last = lines.pop().context("no line")?;
        ensure!(last["line"] == "end" || last["line"] == "planned", "{last}");
        Ok(lines)
    }
}

fn parse_lines(bytes: &[u8]) -> Result<Vec<Value>> {
    let documents = serde_json::Deserializer::from_slice(bytes).into_iter();
    Ok(documents.collect::<Result<_, _>>()?)
}

impl Incident {
    fn check(&self) -> Result<()> {
        same("the keys after the undo", &self.restored, &self.expected)?;
        let pair = |line: &Value, field: &str| {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            (text(&line["key"]), text(&line[field]["text"]))
        };
        let listed: Vec<_> = self.listed.iter().map(|line| pair(line, "value")).collect();
        same("the keys on the page", &listed, &self.expected)?;
        // The undo has found that revision, so the history must have had it too.
        let deletions = self
            .history
            .iter()
            .filter(|line| line["revision"] == self.deleted_at && line["operation"] == "delete");
        let deletions: Vec<_> = deletions.map(|line| pair(line, "before")).collect();
        same("the deletions in the history", &deletions, &self.expected)
    }
}
