//! The `meridian` binary. It parses the command line; `meridian_node` runs a node.

mod allocator;
mod archive;
mod command;
mod config;
mod dev;
mod doctor;
mod generate;
mod keys;
mod logging;
mod logins;
mod lost_writes;
mod mirror;
mod moving;
mod pod;
mod protocols;
mod recover;
mod restore;
mod run;
mod setup;
mod status;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use command::{Exit, Format, block_on, show_error};

/// A multi-region gateway and mirror for etcd
#[derive(Parser)]
#[command(name = "meridian", version, arg_required_else_help = true, after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        default_value = "text",
        display_order = 900
    )]
    output: Format,
    /// Same as --output json
    #[arg(long, global = true, conflicts_with = "output", display_order = 901)]
    json: bool,
}

const EXAMPLES: &str = "\
Examples:
  # Try three regions on this machine
  meridian dev
  # Set up and start the first machine, then invite two other regions
  meridian init --region us && meridian run
  meridian token --site eu --witness ap
  # Check a configuration file, then run it
  meridian config check conf/examples/gateway.toml
  meridian run --config conf/examples/gateway.toml
  # Watch all machines
  meridian status --watch

Exit codes: 0 success, 1 failure, 2 invalid configuration or arguments, 130 stopped by a second \
signal.";

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Setup(setup::Command),
    /// Run a node
    Run(run::Options),
    /// Run a node in a pod of the Helm chart
    Pod(pod::Options),
    /// Run three sites with automatic failover in one process, to try things out
    Dev(dev::Options),
    /// Show or change the settings of all machines
    #[command(subcommand)]
    Config(config::Command),
    /// Create, list or delete the logins of Nacos clients
    #[command(subcommand)]
    Logins(logins::Command),
    /// Check a node and its peers, and suggest fixes
    Doctor(doctor::Options),
    /// Show whether the service would survive the loss of a region, and list the machines
    Status(status::Options),
    /// Show who changed a key or prefix, when and how
    History(keys::HistoryOptions),
    /// Return keys to an earlier state while clients run
    Undo(keys::UndoOptions),
    /// Create, verify or promote the standby cluster of a mirror
    Mirror(mirror::Options),
    /// Move the home to another region
    Move(moving::Options),
    /// Bring this machine's site back when it cannot recover by itself
    Recover(recover::Options),
    /// List writes that exist only on a former home
    LostWrites(lost_writes::Options),
    /// Restore etcd's data from an archive, at any revision or time
    Restore(restore::Options),
    /// Copy the data of an existing server into Meridian
    #[command(subcommand)]
    Import(protocols::Supplied<protocols::Import>),
    /// Generate shell completions, man pages or the value of a setting
    #[command(subcommand)]
    Generate(generate::Command),
}

fn main() -> ExitCode {
    if let Err(error) = meridian_installation::etcd::exec_if_child() {
        show_error(&format!("cannot run etcd: {error}"));
        return ExitCode::FAILURE;
    }
    meridian_runtime::os::disable_huge_pages();
    meridian_runtime::tls::install_provider();
    meridian_node::register_protocols();
    let Arguments {
        command,
        output,
        json,
    } = Arguments::try_parse().unwrap_or_else(|error| command::exit_with_usage(&error));
    command::set_format(if json { Format::Json } else { output });
    // Make new files private, including those of child processes such as etcdutl: snapshots, exports and
    // state files hold cluster data. Man pages are public.
    if !matches!(command, Command::Generate(_)) {
        rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    }
    let exit = match command {
        Command::Setup(command) => setup::execute(command),
        Command::Run(options) => run::execute(&options),
        Command::Pod(options) => pod::execute(options),
        Command::Dev(options) => dev::execute(options),
        Command::Doctor(options) => block_on(async |tasks| doctor::run(&options, tasks).await),
        Command::Config(command) => config::execute(command),
        Command::Logins(command) => block_on(async |_| logins::run(command).await),
        Command::Status(options) => block_on(async |_| status::run(options).await),
        Command::History(options) => block_on(async |_| keys::history(options).await),
        Command::Undo(options) => block_on(async |_| keys::undo(options).await),

        Command::Mirror(options) => mirror::execute(options),
        Command::Move(options) => moving::execute(options),
        Command::Recover(options) => recover::execute(&options),
        Command::Restore(options) => restore::execute(&options),
        Command::Generate(command) => generate::execute(command, Arguments::command()),
        Command::Import(command) => command.execute(),
        Command::LostWrites(options) => block_on(async |_| lost_writes::run(&options).await),
    };
    let exit = exit.unwrap_or_else(|error| {
        show_error(&format!("{error:#}"));
        Exit::Failure
    });
    meridian_runtime::log_queue::flush();
    ExitCode::from(exit as u8)
}

#[cfg(test)]
mod tests;
