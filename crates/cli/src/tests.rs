//! Goal: the command line is consistent and says what it means.

use clap::CommandFactory;

use super::*;

#[test]
fn the_command_line_is_consistent() {
    Arguments::command().debug_assert();
}

#[test]
fn every_subcommand_is_described() {
    for command in Arguments::command().get_subcommands() {
        assert!(command.get_about().is_some(), "{}", command.get_name());
    }
}

/// clap wraps help to the terminal's width. So a paragraph must be one line, and an example must be
/// short enough not to be wrapped.
#[test]
fn help_is_not_wrapped_twice() {
    let root = Arguments::command();
    let mut commands = vec![&root];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands());
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        for paragraph in help.split("\n\n") {
            for line in paragraph.lines().skip(1) {
                assert!(
                    line.starts_with("  ") && line.len() <= 80,
                    "{}: {line}",
                    command.get_name()
                );
            }
        }
    }
}
