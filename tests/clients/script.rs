//! Runs client programs.

use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout},
};

use meridian_tests::wait::within;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a program that must succeed, and returns its output.
pub(crate) async fn run(program: &Path, args: &[&str], input: &str) -> Result<String> {
    use tokio::io::AsyncWriteExt;
    let mut command = tokio::process::Command::from(command(program, args));
    let mut child = command
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("start a client")?;
    let mut stdin = child.stdin.take().context("its input")?;
    stdin
        .write_all(input.as_bytes())
        .await
        .context("write its input")?;
    drop(stdin);
    let out = within(TIMEOUT, &format!("{args:?} ends"), child.wait_with_output()).await??;
    let stdout = String::from_utf8_lossy(&out.stdout);
    let stderr = String::from_utf8_lossy(&out.stderr);
    ensure!(out.status.success(), "{args:?} failed: {stdout}{stderr}");
    // etcdctl 3.4 prints parts of some results to standard error.
    Ok(stdout.into_owned() + &stderr)
}

fn command(program: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command
        .args(args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// A long-running client. Dropping it kills the process.
pub(crate) struct BackgroundClient {
    lines: Lines<BufReader<ChildStdout>>,
    child: Child,
}

impl BackgroundClient {
    pub(crate) fn start(program: &Path, args: &[&str]) -> Result<Self> {
        let mut command = tokio::process::Command::from(command(program, args));
        let mut child = command
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("start a client")?;
        let lines = BufReader::new(child.stdout.take().context("its output")?).lines();
        Ok(Self { lines, child })
    }

    pub(crate) async fn line(&mut self) -> Result<String> {
        let line = within(TIMEOUT, "a line of output", self.lines.next_line()).await??;
        line.context("the client ended")
    }

    /// Sends SIGTERM. SIGINT would be ignored if a shell started the tests in the background.
    pub(crate) async fn interrupt(mut self) -> Result<()> {
        let pid = self
            .child
            .id()
            .and_then(|id| rustix::process::Pid::from_raw(i32::try_from(id).ok()?));
        rustix::process::kill_process(pid.context("it ended")?, rustix::process::Signal::TERM)?;
        within(TIMEOUT, "it ends", self.child.wait()).await??;
        Ok(())
    }
}
