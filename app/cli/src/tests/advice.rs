//! Parses every `meridian` command that the product advises, and those in its help, its page, its docs and its deployment files.

use std::{collections::HashSet, fs, mem::discriminant, path::Path};

use clap::{CommandFactory, error::ErrorKind};
use meridian_advice::Advice;
use strum::EnumCount;

use crate::Arguments;

/// The changelog and the decisions describe the past, and the reference repeats the help texts.
const SKIPPED: &str =
    "CHANGELOG.md bench decisions fuzz reference target tests tests.rs vendor xtask";
const EXTENSIONS: &str = "html js json md rs service toml txt yaml yml";

/// Appends the path and the text of each file.
fn read_sources(dir: &Path, all: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.starts_with('.') || SKIPPED.split(' ').any(|skipped| skipped == name) {
            continue;
        }
        if path.is_dir() {
            read_sources(&path, all);
        } else if EXTENSIONS
            .split(' ')
            .any(|end| path.extension() == Some(end.as_ref()))
        {
            all.push((
                path.display().to_string(),
                fs::read_to_string(&path).unwrap(),
            ));
        }
    }
}

/// Returns the words of each command, and whether it must be complete. A sentence may name a command without its arguments.
fn commands(text: &str) -> Vec<(Vec<String>, bool)> {
    let text = text
        .replace("\\\n#", " ")
        .replace("\\\\\n", " ")
        .replace("\\\n", " ")
        .replace("\\n", "\n");
    let mut all = Vec::new();
    for (at, _) in text.match_indices("meridian ") {
        let before = text[..at].rsplit('\n').next().unwrap();
        let is_line = before.trim().is_empty()
            || [
                "$ ",
                "$(",
                "sudo ",
                "&& ",
                "-- ",
                "#     ",
                "-u meridian ",
                "bin/",
                "<code>",
            ]
            .iter()
            .any(|start| before.ends_with(start));
        let ends: &[char] = match before.chars().last() {
            Some('`') => &['`', '|'],
            Some('"') if !before.ends_with("b\"") => &['"', '\n'],
            _ if is_line => &['\n', '#', '|', '&', ';', '>', '<', '(', ')', '`'],
            _ => continue,
        };
        let line = text[at..].split(ends).next().unwrap();
        let is_complete = !text[at + line.len()..].starts_with('`') && !line.contains("{{ ");
        let line = line.split(" {{ ").next().unwrap();
        // `status{option}` is the command `status` with the option that selects a directory.
        let line = line.replace("{option}", " --dir DIR");
        let words = line
            .split_whitespace()
            .filter(|word| !["///", "//!", "//", "#", "…"].contains(word));
        let words: Vec<_> = words
            .map(|word| word.trim_matches(['"', '\'', ',']).to_owned())
            .collect();
        if words
            .get(1)
            .is_some_and(|word| word.starts_with(|c: char| c.is_ascii_lowercase() || c == '-'))
        {
            all.push((words, is_complete));
        }
    }
    all
}

fn is_placeholder(word: &str) -> bool {
    word.contains(['{', '$', '…']) || word.starts_with(|c: char| c.is_ascii_uppercase())
}

/// Makes every argument accept any text, so that a placeholder does not hide a later mistake.
fn with_any_values(command: clap::Command) -> clap::Command {
    let relax = |arg: clap::Arg| {
        if arg.get_action().takes_values() {
            arg.value_parser(clap::value_parser!(String))
        } else {
            arg
        }
    };
    command.mut_args(relax).mut_subcommands(with_any_values)
}

fn problem((words, is_complete): &(Vec<String>, bool)) -> Option<String> {
    words.get(1)?;
    let command = if words.iter().any(|word| is_placeholder(word)) {
        with_any_values(Arguments::command())
    } else {
        Arguments::command()
    };
    let error = command.try_get_matches_from(words).err()?;
    let last = words.last()?;
    let is_accepted = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        // A placeholder at the end can stand for several arguments.
        ErrorKind::MissingRequiredArgument => !is_complete || last == "{}",
        ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            !is_complete
        }
        ErrorKind::InvalidValue => !is_complete && last.starts_with("--"),
        _ => false,
    };
    let text = error.to_string();
    let reason = text.lines().next().unwrap();
    (!is_accepted).then(|| format!("{}: {reason}", words.join(" ")))
}

#[test]
fn every_advised_command_is_accepted() {
    use Advice::*;
    let name = &"eu";
    let machine = &"eu/a";
    let all = [
        Config,
        ConfigSet,
        ConfigSetTo(&"a=b c=d"),
        ConfigShow,
        ConfigShowDefaults,
        ConfigUnset(name),
        Credentials(name),
        CredentialsList,
        CredentialsRenew(name),
        CredentialsRetireRoot,
        CredentialsRevoke(name),
        CredentialsRotateRoot,
        Dev,
        Doctor,
        Failover,
        FailoverDryRun(name),
        Generate(&"zookeeper-digest"),
        History,
        Init,
        Join,
        Leave,
        LeaveAll,
        LoginsDelete(name),
        LoginsList,
        LoginsReview,
        LostWrites,
        LostWritesAcknowledge,
        LostWritesExport,
        LostWritesOf(machine),
        MirrorBootstrap,
        MirrorPromote,
        MirrorVerify,
        Pause,
        Recover,
        RecoverDryRun,
        Remove,
        RemoveFormerStolen(machine),
        RemoveMachine(machine),
        RemoveStolen(machine),
        RemoveToken(&"0123456789ab"),
        Restore,
        RestoreAllSites,
        Resume,
        Run,
        RunDryRun,
        RunIn(name),
        Status,
        StatusDetails,
        Switchover,
        SwitchoverDryRun,
        SwitchoverTo(name),
        Token,
        TokenForSite,
        TokenForWitness(name),
        TokenForWitnessAt(name, &"example.org"),
        TokenList,
        TokenRevoke(name),
    ];
    let variants: HashSet<_> = all.iter().map(discriminant).collect();
    assert_eq!(variants.len(), Advice::COUNT, "add the new variant above");
    for advice in all {
        let words = advice.to_string().split(' ').map(str::to_owned).collect();
        assert_eq!(problem(&(words, false)), None);
    }
}

#[test]
fn no_library_spells_out_a_command() {
    let mut sources = Vec::new();
    read_sources(Path::new("../.."), &mut sources);
    // The help texts of the binary have to be constants.
    sources.retain(|(path, _)| path.ends_with(".rs") && !path.contains("app/cli/"));
    assert!(
        sources.len() > 100,
        "only {} files were found",
        sources.len()
    );
    for (path, text) in &sources {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for line in code.lines().map(str::trim_start) {
            let is_prose = line.starts_with("//") || line.starts_with("help: ");
            assert!(
                is_prose || !line.contains("`meridian "),
                "{path}: format an `Advice` in {line}"
            );
        }
    }
}

#[test]
fn every_command_in_the_help_and_the_docs_is_accepted() {
    let mut sources = Vec::new();
    read_sources(Path::new("../.."), &mut sources);
    let mut count = 0;
    let mut problems = Vec::new();
    for (path, text) in &sources {
        let found = commands(text.split("#[cfg(test)]\nmod tests {").next().unwrap());
        count += found.len();
        problems.extend(
            found
                .iter()
                .filter_map(problem)
                .map(|problem| format!("{path}: {problem}")),
        );
    }
    assert!(count > 300, "only {count} commands were found");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn wrong_advice_is_found() {
    for text in [
        "Run `meridian top`.",
        "\"then run `meridian move \\\n    lost-tail`\"",
        "Some(\"meridian move switchover --dry-run\")",
        "sudo meridian move failover --to {to} --accept-loss LOSS --force",
        "  meridian move failover --to eu --accept-loss some  # a comment",
    ] {
        assert_eq!(
            commands(text).iter().filter_map(problem).count(),
            1,
            "{text}"
        );
    }
}
