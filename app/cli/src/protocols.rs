//! The subcommands and flags that the protocols supply.

use std::marker::PhantomData;

use anyhow::Result;
use clap::{
    Arg, ArgAction, ArgGroup, ArgMatches, Args, Error, FromArgMatches, Subcommand, error::ErrorKind,
};
use meridian_frontend::{
    Protocol,
    command::{Command, Output, Run},
};
use meridian_node::{PROTOCOLS, key_names};

use crate::command::{Exit, block_on, report, show_error, show_note};

/// A command to which each protocol can add a subcommand.
pub(crate) trait Parent {
    const OF: fn(&dyn Protocol) -> Option<Command>;

    fn subcommands() -> impl Iterator<Item = Command> {
        PROTOCOLS.iter().copied().filter_map(Self::OF)
    }
}

pub(crate) struct Import;

impl Parent for Import {
    const OF: fn(&dyn Protocol) -> Option<Command> = |protocol| protocol.import();
}

pub(crate) struct Generate;

impl Parent for Generate {
    const OF: fn(&dyn Protocol) -> Option<Command> = |protocol| protocol.generate();
}

/// The subcommand of `P` that the user has chosen.
pub(crate) struct Supplied<P>(Run, ArgMatches, PhantomData<P>);

impl<P> Supplied<P> {
    pub(crate) fn execute(self) -> Result<Exit> {
        let output = Output {
            report,
            note: show_note,
            error: show_error,
        };
        block_on(async |_| (self.0)(self.1, output).await)?;
        Ok(Exit::Success)
    }
}

impl<P: Parent> FromArgMatches for Supplied<P> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let chosen = P::subcommands().find_map(|command| {
            let arguments = matches.subcommand_matches(command.definition.get_name())?;
            Some(Self(command.run, arguments.clone(), PhantomData))
        });
        chosen.ok_or_else(|| Error::new(ErrorKind::MissingSubcommand))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl<P: Parent> Subcommand for Supplied<P> {
    fn augment_subcommands(parent: clap::Command) -> clap::Command {
        parent.subcommands(P::subcommands().map(|command| command.definition))
    }

    fn augment_subcommands_for_update(parent: clap::Command) -> clap::Command {
        Self::augment_subcommands(parent)
    }

    fn has_subcommand(name: &str) -> bool {
        P::subcommands().any(|command| command.definition.get_name() == name)
    }
}

/// A set of flags that depends on the list of protocols.
pub(crate) trait FlagSet {
    fn add_to(command: clap::Command) -> clap::Command;
}

/// The values of the flags `S`.
pub(crate) struct Flags<S>(pub(crate) ArgMatches, PhantomData<S>);

impl<S> FromArgMatches for Flags<S> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        Ok(Self(matches.clone(), PhantomData))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl<S: FlagSet> Args for Flags<S> {
    fn augment_args(command: clap::Command) -> clap::Command {
        S::add_to(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        S::add_to(command)
    }
}

/// One flag for the names of each protocol. They form the group `protocol`, and those with datacenters also `regional`.
pub(crate) struct KeyNames;

impl FlagSet for KeyNames {
    fn add_to(command: clap::Command) -> clap::Command {
        let flags = key_names().map(|(name, presentation)| {
            let flag = Arg::new(name).long(name).help(presentation.help);
            flag.action(ArgAction::SetTrue).group("protocol")
        });
        let regional =
            key_names().filter_map(|(name, names)| names.has_datacenters.then_some(name));
        command
            .args(flags)
            .group(ArgGroup::new("regional").args(regional))
    }
}

impl Flags<KeyNames> {
    pub(crate) fn chosen(&self) -> Option<&'static str> {
        key_names()
            .map(|(name, _)| name)
            .find(|name| self.0.get_flag(name))
    }
}
