//! Child processes.

use std::{
    env,
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::LazyLock,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::{TIMEOUT, eventually};

const LOG_TAIL_LINES: usize = 25;

/// A child process that writes its output to a log file. Dropping it kills the process, and so does the end of this one.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` and appends its output to `log`.
    pub fn spawn(name: &str, command: &mut Command, log: &Path) -> Result<Self> {
        let file = File::options().create(true).append(true).open(log);
        let file = file.with_context(|| format!("cannot open {}", log.display()))?;
        let child = command
            .process_group(server_group()?)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn();
        Ok(Self {
            name: name.to_owned(),
            child: child.with_context(|| format!("cannot start {command:?}"))?,
            log: log.to_owned(),
        })
    }

    /// Like [`Self::spawn`], but builds the command.
    pub fn start<A: AsRef<OsStr>>(
        name: &str,
        program: &Path,
        args: impl IntoIterator<Item = A>,
        env: &[(&str, &str)],
        log: &Path,
    ) -> Result<Self> {
        Self::spawn(
            name,
            clean_command(program).args(args).envs(env.iter().copied()),
            log,
        )
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. After SIGSTOP, blocks until every thread of the process has stopped: until then, the
    /// others can still serve a request.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.child), signal)
            .with_context(|| format!("cannot signal {}", self.name))?;
        let started = Instant::now();
        while signal == Signal::STOP && self.has_running_thread()? {
            ensure!(started.elapsed() < TIMEOUT, "{} does not stop", self.name);
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn has_running_thread(&self) -> Result<bool> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.id()))?;
        // The state follows the thread's name, which is in parentheses. A thread that has ended has no file.
        let stats =
            threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
        let mut states = stats.filter_map(|stat| stat.rsplit_once(") ")?.1.chars().next());
        // A stopped thread has the state `t` instead of `T` while strace is attached, as it is to imitate a slow disk.
        Ok(states.any(|state| !matches!(state, 'T' | 't' | 'Z' | 'X')))
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Waits until the process exits.
    pub async fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        eventually(timeout, &format!("{} exits", self.name), || {
            std::future::ready(
                self.exit_status()
                    .and_then(|status| status.context("still running")),
            )
        })
        .await
    }

    /// Calls `probe` until it succeeds. Fails early if the process exits. The error includes the end of the log.
    pub async fn wait_ready<F: Future<Output = Result<()>>>(
        &mut self,
        mut probe: impl FnMut() -> F,
    ) -> Result<()> {
        let result = eventually(TIMEOUT, &format!("{} is ready", self.name), || {
            let status = self.exit_status();
            let probe = probe();
            async move {
                match status? {
                    Some(status) => Ok(Err(anyhow!("the process ended with {status}"))),
                    None => probe.await.map(Ok),
                }
            }
        })
        .await;
        result.flatten().with_context(|| self.log_tail())
    }

    /// Sends SIGKILL and waits until the process is gone.
    pub fn kill(&mut self) {
        // Both fail only if the child has been reaped already.
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Returns all output so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the output, under a heading.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
        format!(
            "--- last lines of {} ({})\n{tail}",
            self.name,
            self.log.display()
        )
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
    }
}

/// Returns a process group that is killed when this process ends, even if it ends without running destructors.
pub fn server_group() -> Result<i32> {
    // The leader waits for the end of a pipe that only this process holds. An orphaned group with a stopped member gets SIGHUP.
    static LEADER: LazyLock<io::Result<Child>> = LazyLock::new(|| {
        let mut leader = Command::new("/bin/sh")
            .args(["-c", "trap '' HUP; echo; read -r _; kill -KILL 0"])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        if let Some(mut ready) = leader.stdout.take() {
            ready.read_exact(&mut [0])?;
        }
        Ok(leader)
    });
    let leader = LEADER.as_ref().context("cannot start /bin/sh")?;
    Ok(leader.id().cast_signed())
}

/// Returns a command that inherits no etcd or Meridian settings from the environment.
pub fn clean_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if ["ETCD_", "ETCDCTL_", "MERIDIAN__"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command that must succeed, and returns its standard output. Blocks the thread.
pub fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot start {command:?}"))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?} failed with {}\n{stdout}{stderr}",
        output.status
    );
    Ok(stdout.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes the test act as the one that is killed. It names the directory for the files of both.
    const DIR_VARIABLE: &str = "MERIDIAN_KILLED_TEST_DIR";

    #[tokio::test]
    async fn a_killed_test_leaves_no_server_behind() -> Result<()> {
        if let Some(dir) = env::var_os(DIR_VARIABLE) {
            return freeze_a_server_and_die(dir.as_ref()).await;
        }
        let dir = tempfile::tempdir()?;
        let mut test = Command::new(env::current_exe()?);
        test.arg("a_killed_test_leaves_no_server_behind");
        let status = test.env(DIR_VARIABLE, dir.path()).output()?.status;
        assert_eq!(status.code(), None);
        let pids = fs::read_to_string(dir.path().join("log"))?;
        assert_eq!(pids.split_whitespace().count(), 2, "{pids}");
        for pid in pids.split_whitespace() {
            eventually(TIMEOUT, "the server ends", || async {
                let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
                ensure!(stat.is_empty() || stat.contains(") Z "), "{stat}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// The server has a child, and logs the ids of both.
    async fn freeze_a_server_and_die(dir: &Path) -> Result<()> {
        let args = ["-c", "trap '' HUP TERM; sleep 600 & echo $$ $!; wait"];
        let server = Process::start("server", "sh".as_ref(), args, &[], &dir.join("log"))?;
        eventually(TIMEOUT, "the server starts", || async {
            ensure!(server.log().ends_with('\n'), "no output");
            Ok(())
        })
        .await?;
        server.signal(Signal::STOP)?;
        kill_process(rustix::process::getpid(), Signal::KILL)?;
        std::future::pending().await
    }
}
