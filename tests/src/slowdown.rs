//! Makes some system calls of a running machine slow, with strace.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use meridian_testkit::process::{Process, stdout_of};

use crate::{installation::Machine, wait::poll};

/// The thread that writes a node's log.
const LOG_THREAD: &str = "log";

/// Longer than any test.
const FOR_EVER: Duration = Duration::from_secs(3600);

/// Delays system calls until it is dropped.
#[derive(Debug)]
pub struct Slowdown {
    _strace: Process,
}

impl Slowdown {
    /// Fails unless strace is installed.
    pub fn check_support() -> Result<()> {
        stdout_of(Command::new("strace").arg("-V")).map(drop)
    }

    /// Delays each `fsync` of the node and of its etcd members by `delay`.
    pub async fn of_disk(machine: &Machine, delay: Duration) -> Result<Self> {
        let mut ids = vec![machine.process.id()?];
        ids.extend(machine.member_ids());
        Self::attach(machine, &ids, &["-f"], "fsync,fdatasync", delay).await
    }

    /// Blocks the node's log, as a full pipe does.
    pub async fn of_log(machine: &Machine) -> Result<Self> {
        let threads = fs::read_dir(format!("/proc/{}/task", machine.process.id()?))?;
        let is_log = |thread: &fs::DirEntry| {
            fs::read_to_string(thread.path().join("comm"))
                .is_ok_and(|name| name.trim() == LOG_THREAD)
        };
        let thread = threads.flatten().find(is_log).context("no log thread")?;
        let id = thread.file_name().to_string_lossy().parse()?;
        Self::attach(machine, &[id], &[], "write,writev", FOR_EVER).await
    }

    async fn attach(
        machine: &Machine,
        ids: &[u32],
        options: &[&str],
        calls: &str,
        delay: Duration,
    ) -> Result<Self> {
        let mut command = Command::new("strace");
        command
            .args(options)
            .args([
                "-q",
                "-o",
                "/dev/null",
                "-e",
                &format!("trace={calls}"),
                "-e",
            ])
            .arg(format!("inject={calls}:delay_enter={}", delay.as_micros()));
        for id in ids {
            command.args(["-p", &id.to_string()]);
        }
        let log = machine.dir.with_extension("strace.log");
        let strace = Process::spawn("strace", &mut command, &log)?;
        let tracer = format!("TracerPid:\t{}\n", strace.id());
        poll("strace is attached", || async {
            for id in ids {
                let status = fs::read_to_string(format!("/proc/{id}/status"))?;
                ensure!(status.contains(&tracer), "{}", strace.log());
            }
            Ok(())
        })
        .await?;
        Ok(Self { _strace: strace })
    }
}
