//! What all commands share: exit codes, output, the async runtime, signals and the configuration.

use std::{
    fs,
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Duration,
};

use anyhow::{Context, Result};
use futures_util::future::LocalBoxFuture;
use meridian_admin::{client::NodeDir, printable::printable_lines};
use meridian_node::NodeSpec;
use meridian_runtime::{TaskGroup, log_queue, os, secrets::hide_secrets};
use serde::Serialize;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// How long to wait for blocking threads after everything else has stopped.
const THREAD_STOP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Success = 0,
    Failure = 1,
    InvalidConfig = 2,
    /// A signal interrupted the graceful shutdown.
    Interrupted = 130,
}

/// The value of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

// Selects the node of a command that does not need it to be running.
#[derive(clap::Args)]
pub(crate) struct NodeFile {
    #[command(flatten)]
    pub(crate) dir: NodeDir,
    /// Configuration file of a gateway or mirror, instead of --dir
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl NodeFile {
    pub(crate) fn path(&self) -> PathBuf {
        self.config.clone().unwrap_or_else(|| self.dir.config())
    }
}

static FORMAT: OnceLock<Format> = OnceLock::new();

/// Selects the format of everything that this process prints to stdout.
pub(crate) fn set_format(format: Format) {
    FORMAT.get_or_init(|| format);
}

pub(crate) fn is_json() -> bool {
    FORMAT.get() == Some(&Format::Json)
}

/// Prints `text` unchanged, so it must be JSON or already free of control characters. Unlike `println!`, it does
/// not panic on a closed pipe.
pub(crate) fn show_formatted(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints a result: `text`, or `value` as one line of JSON.
pub(crate) fn report(text: &str, value: impl Serialize) {
    match is_json().then(|| serde_json::to_string(&value)) {
        None => show_formatted(&printable_lines(text)),
        Some(Ok(json)) => show_formatted(&json),
        Some(Err(error)) => show_error(&format!("cannot format the result as JSON: {error}")),
    }
}

/// Prints a result that consists only of text.
pub(crate) fn show(text: &str) {
    report(text, json!({ "message": text.trim() }));
}

/// Prints progress or advice. With JSON output it goes to stderr, so that stdout has only results.
pub(crate) fn show_note(text: &str) {
    let text = &printable_lines(text);
    if is_json() {
        write_to_stderr(text)
    } else {
        show_formatted(text)
    }
}

pub(crate) fn show_warning(text: &str) {
    write_to_stderr(&format!(
        "warning: {}",
        printable_lines(&hide_secrets(text))
    ));
}

pub(crate) fn show_error(text: &str) {
    write_to_stderr(&format!("error: {}", printable_lines(&hide_secrets(text))));
}

/// Ends the process after a wrong command line, or with the help. The parser's message quotes the argument, which may be a secret.
pub(crate) fn exit_with_usage(error: &clap::Error) -> ! {
    let text = error.to_string();
    let hidden = hide_secrets(&text);
    if !error.use_stderr() || hidden == text {
        error.exit()
    }
    write_to_stderr(&printable_lines(hidden.trim_end()));
    std::process::exit(error.exit_code())
}

/// In a node, the text follows the queued lines of the log, and a blocked stderr cannot keep the process from ending.
fn write_to_stderr(text: &str) {
    let line = format!("{text}\n");
    let _ = match log_queue::started() {
        Some(mut queue) => queue.write_all(line.as_bytes()),
        None => std::io::stderr().write_all(line.as_bytes()),
    };
}

/// Lines of a name and a value, with the values aligned.
#[derive(Default)]
pub(crate) struct Rows(Vec<String>);

impl Rows {
    pub(crate) fn add(&mut self, name: &str, value: impl std::fmt::Display) {
        self.0.push(format!("{name:<12} {value}"));
    }

    pub(crate) fn add_each(
        &mut self,
        name: &str,
        values: impl IntoIterator<Item: std::fmt::Display>,
    ) {
        values.into_iter().for_each(|value| self.add(name, value));
    }

    pub(crate) fn text(&self) -> String {
        self.0.join("\n")
    }
}

/// Returns the name that a variant without data has in JSON.
pub(crate) fn name_of(variant: impl Serialize) -> String {
    serde_json::to_string(&variant)
        .unwrap_or_default()
        .replace('"', "")
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("meridian")
        // Idle threads are woken in turn, so after a burst a little work would keep all of them, and their heaps.
        .thread_keep_alive(Duration::from_secs(1))
        .build()
}

/// Runs `command` on a new runtime, and then stops the tasks that it started.
pub(crate) fn block_on<T>(command: impl AsyncFnOnce(&TaskGroup) -> Result<T>) -> Result<T> {
    let mut result = None;
    let output = &mut result;
    run_on_new_runtime(Box::new(|tasks| {
        Box::pin(async move { *output = Some(command(&tasks).await) })
    }))?;
    result.expect("the command has run to its end")
}

/// The part of [`block_on`] that is not generic, so that Tokio's code for it is compiled only once.
fn run_on_new_runtime<'a>(
    command: Box<dyn FnOnce(TaskGroup) -> LocalBoxFuture<'a, ()> + 'a>,
) -> Result<()> {
    let runtime = runtime().context("cannot start the runtime")?;
    runtime.block_on(async {
        let tasks = TaskGroup::root("command");
        command(tasks.clone()).await;
        tasks.stop(meridian_node::COMPONENT_STOP_TIMEOUT).await;
    });
    runtime.shutdown_timeout(THREAD_STOP_TIMEOUT);
    Ok(())
}

/// Like [`block_on`], for a command that needs a valid configuration.
pub(crate) fn with_config(
    file: &Path,
    command: impl AsyncFnOnce(&NodeSpec, &TaskGroup) -> Result<Exit>,
) -> Result<Exit> {
    match read_config(file) {
        Some(spec) => block_on(async |tasks| command(&spec, tasks).await),
        None => Ok(Exit::InvalidConfig),
    }
}

/// Loads a configuration and checks the files that it names. Prints every problem.
pub(crate) fn read_config(file: &Path) -> Option<NodeSpec> {
    let spec = NodeSpec::load(file)
        .map_err(|error| show_error(&error.to_string()))
        .ok()?;
    let problems = meridian_node::file_problems(&spec);
    for problem in &problems {
        show_error(&format!("{}: {problem}", file.display()));
    }
    problems.is_empty().then_some(spec)
}

/// Receives SIGTERM and SIGINT.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(crate) fn listen() -> Result<Self> {
        let open = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            terminate: open(SignalKind::terminate())?,
            interrupt: open(SignalKind::interrupt())?,
        })
    }

    /// The next signal's name. Cancel-safe.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Makes root continue as the owner of `dir`, so that the service can use the new files. No thread may have started.
pub(crate) fn become_owner(dir: &Path) -> Result<()> {
    if let Ok(owner) = fs::metadata(dir)
        && rustix::process::geteuid().is_root()
        && owner.uid() != 0
    {
        os::switch_user(owner.uid(), owner.gid()).with_context(|| {
            let dir = dir.display();
            format!("cannot act as the owner of {dir}. Run this command as that user")
        })?;
    }
    Ok(())
}
