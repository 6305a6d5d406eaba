//! Runs other programs, without standard input. Errors include the command line.

use std::{
    env,
    ffi::OsStr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `command` and shows its output.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command
        .stdin(Stdio::null())
        .status()
        .with_context(|| format!("cannot start `{}`", command_line(command)))?;
    check_status(command, status)
}

/// What to do with a program that exceeds its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnTimeout {
    Kill,
    /// Leave it running for debugging.
    LeaveRunning,
}

/// Like [`run`], with a timeout.
pub(crate) fn run_within(
    command: &mut Command,
    timeout: Duration,
    on_timeout: OnTimeout,
) -> Result<()> {
    let started = Instant::now();
    let mut child = command
        .stdin(Stdio::null())
        .spawn()
        .with_context(|| format!("cannot start `{}`", command_line(command)))?;
    loop {
        if let Some(status) = child.try_wait()? {
            return check_status(command, status);
        }
        if started.elapsed() > timeout {
            let action = match on_timeout {
                OnTimeout::Kill => {
                    child.kill()?;
                    child.wait()?;
                    "was killed".to_owned()
                }
                OnTimeout::LeaveRunning => {
                    format!("is left running for debugging (pid {})", child.id())
                }
            };
            bail!(
                "`{}` timed out after {} s and {action}",
                command_line(command),
                timeout.as_secs()
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Runs `command` and returns its standard output. An error includes its standard error.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start `{}`", command_line(command)))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    check_status(command, output.status).with_context(|| stderr.trim().to_owned())?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn check_status(command: &Command, status: ExitStatus) -> Result<()> {
    ensure!(
        status.success(),
        "`{}` failed ({status})",
        command_line(command)
    );
    Ok(())
}

/// Formats `command`, with its environment, so that it can be pasted into a shell.
pub(crate) fn command_line(command: &Command) -> String {
    let variables = command
        .get_envs()
        .filter_map(|(name, value)| Some((name, value?)));
    let variables = variables.map(|(name, value)| format!("{}={}", name.display(), quoted(value)));
    let program = Path::new(command.get_program());
    let program = if program.file_name() == Some(OsStr::new("cargo")) {
        Path::new("cargo")
    } else {
        program
    };
    let words = std::iter::once(program.as_os_str())
        .chain(command.get_args())
        .map(quoted);
    variables.chain(words).collect::<Vec<_>>().join(" ")
}

fn quoted(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,@+%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.into_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Finds a program in PATH.
pub(crate) fn on_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path)
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_includes_the_command_line_and_stderr() {
        let mut command = Command::new("sh");
        command
            .env("SEED", "7")
            .args(["-c", "echo $SEED$SEED >&2; exit 3"]);
        let error = format!("{:#}", output(&mut command).unwrap_err());
        assert!(error.starts_with("77: `SEED=7 sh -c 'echo "), "{error}");
    }

    #[test]
    fn a_program_is_killed_after_its_timeout() {
        let result = run_within(
            Command::new("sleep").arg("600"),
            Duration::ZERO,
            OnTimeout::Kill,
        );
        assert!(result.unwrap_err().to_string().ends_with("was killed"));
    }
}
