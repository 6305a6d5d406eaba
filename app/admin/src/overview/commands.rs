//! Makes an advised command ready to paste on the machine that it is for.
//!
//! A machine reports its own directory. That text enters a command only if no shell or terminal gives it a meaning.

use meridian_advice::Advice;

use crate::{HostReport, Observation, ReportItem, Supervisor, client::DEFAULT_DIR};

/// Stands for a directory that is unknown, or differs among the machines.
const ANY_DIR: &str = " --dir DIR";

const DIR_BYTES_MAX: usize = 200;

/// Returns ` --dir DIR` for a machine, or nothing if it has the default directory.
pub(super) fn dir_option(observation: &Observation, machine: &str) -> String {
    let Some(dir) = dir_of(observation, machine) else {
        // It has not responded since this node started, and is most likely set up like this one.
        let own = dir_of(observation, &observation.observer);
        return if own.is_none_or(|own| own == DEFAULT_DIR) {
            ""
        } else {
            ANY_DIR
        }
        .to_owned();
    };
    let is_plain = |c: char| c.is_alphanumeric() || "/._-@+ ".contains(c);
    if dir == DEFAULT_DIR {
        String::new()
    } else if !dir.starts_with('/') || dir.len() > DIR_BYTES_MAX || !dir.chars().all(is_plain) {
        ANY_DIR.to_owned()
    } else if dir.contains(' ') {
        format!(" --dir '{dir}'")
    } else {
        format!(" --dir {dir}")
    }
}

/// Returns the command that starts a stopped machine. Kubernetes starts a pod by itself.
pub(super) fn start(observation: &Observation, machine: &str) -> Option<String> {
    let mut known = [machine, &observation.observer]
        .into_iter()
        .filter_map(|name| host_of(observation, name));
    match known
        .find(|host| host.dir.is_some())
        .and_then(|host| host.supervisor)
    {
        Some(Supervisor::Kubernetes) => None,
        Some(Supervisor::Systemd) => Some("systemctl start meridian".to_owned()),
        Some(Supervisor::Other) | None => Some(format!(
            "{}{}",
            Advice::Run,
            dir_option(observation, machine)
        )),
    }
}

/// Adds the directory to an item's command, and to those that its fix quotes.
pub(super) fn complete(observation: &Observation, item: &mut ReportItem) {
    let machines = match &item.run_on {
        Some(machine) => std::slice::from_ref(machine),
        // These are the machines that do not respond.
        None if item.names_nodes || item.nodes.is_empty() => {
            std::slice::from_ref(&observation.observer)
        }
        None => &item.nodes,
    };
    let mut options: Vec<_> = machines
        .iter()
        .map(|name| dir_option(observation, name))
        .collect();
    options.dedup();
    let option = match &options[..] {
        [option] => option,
        _ => ANY_DIR,
    };
    let with_option = |command: &str| {
        let lacks_it = command.starts_with("meridian ") && !command.contains(" --dir ");
        [command, if lacks_it { option } else { "" }].concat()
    };
    item.command = item.command.as_deref().map(with_option);
    // The fix for a stopped machine is about another machine, and complete.
    if !item.names_nodes {
        item.fix = item.fix.as_ref().map(|fix| {
            let parts = fix.split('`').enumerate();
            let parts = parts.map(|(index, part)| {
                if index % 2 == 1 {
                    with_option(part)
                } else {
                    part.to_owned()
                }
            });
            parts.collect::<Vec<_>>().join("`")
        });
    }
}

fn host_of<'a>(observation: &'a Observation, machine: &str) -> Option<&'a HostReport> {
    Some(&observation.node(machine)?.status.host)
}

fn dir_of<'a>(observation: &'a Observation, machine: &str) -> Option<&'a str> {
    host_of(observation, machine)?.dir.as_deref()
}
