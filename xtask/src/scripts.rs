//! `cargo xtask lint scripts`: lints JavaScript, Python and shell scripts, and checks the types of JavaScript outside the tests.

use std::{fs, path::Path};

use anyhow::{Result, ensure};

use crate::{process, setup, workspace::Workspace};

/// Lists the files that are older than these checks.
const EXEMPT_FILE: &str = ".config/exempt-scripts.txt";

const RUFF_VERSION: &str = "0.16.9";
const SHELLCHECK_VERSION: &str = "0.11.0";

/// TypeScript reads all sources, because they share their names, but reports only on those that start with this.
const TYPE_CHECK: &str = "// @ts-check";

/// The language of a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    JavaScript,
    Python,
    Shell,
}

impl Language {
    /// Recognizes a script by its extension, or else by its first line.
    pub(crate) fn of(file: &Path) -> Option<Self> {
        let name = match file.extension() {
            Some(extension) => extension.to_str()?.to_owned(),
            None => {
                let text = fs::read_to_string(file).ok()?;
                let command = text.lines().next()?.strip_prefix("#!")?;
                let mut words = command.split(['/', ' ']);
                words.rfind(|word| !word.starts_with('-'))?.to_owned()
            }
        };
        match &*name {
            "js" | "mjs" | "cjs" | "node" => Some(Self::JavaScript),
            "py" | "python" | "python3" => Some(Self::Python),
            "sh" | "bash" => Some(Self::Shell),
            _ => None,
        }
    }
}

pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let root = workspace.root();
    let exempt = fs::read_to_string(root.join(EXEMPT_FILE))?;
    let exempt: Vec<_> = exempt
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    for name in &exempt {
        ensure!(
            root.join(name).exists(),
            "{EXEMPT_FILE}: {name} does not exist. Remove that line"
        );
    }
    let files = workspace.files()?;
    let all_in = |language| {
        let names = files.iter().map(String::as_str);
        names.filter(move |name| Language::of(&root.join(name)) == Some(language))
    };
    let is_checked = |name: &&str| {
        !exempt
            .iter()
            .any(|entry| Path::new(name).starts_with(entry))
    };
    let checked_in = |language| Vec::from_iter(all_in(language).filter(is_checked));

    setup::node_packages(workspace)?;
    let node_program = |name| {
        workspace.program(
            root.join(setup::NODE_PROJECT)
                .join("node_modules/.bin")
                .join(name),
        )
    };
    let config = format!("--config={}/eslint.config.mjs", setup::NODE_PROJECT);
    process::run(
        node_program("eslint")
            .args([&config, "--max-warnings=0"])
            .args(checked_in(Language::JavaScript)),
    )?;

    let is_source = |name: &&str| !name.starts_with("tests/") && !name.contains("/vendor/");
    let sources: Vec<_> = all_in(Language::JavaScript).filter(is_source).collect();
    for name in sources.iter().copied().filter(is_checked) {
        ensure!(
            fs::read_to_string(root.join(name))?.starts_with(TYPE_CHECK),
            "{name}: must start with `{TYPE_CHECK}`"
        );
    }
    let options = "--allowJs --noEmit --strict --target esnext --lib esnext,dom";
    process::run(node_program("tsc").args(options.split(' ')).args(sources))?;

    let python = checked_in(Language::Python);
    if !python.is_empty() {
        let ruff = setup::conda_program(workspace, "ruff", RUFF_VERSION)?;
        process::run(
            workspace
                .program(ruff)
                .args(["check", "--no-cache"])
                .args(python),
        )?;
    }
    let shell = checked_in(Language::Shell);
    if !shell.is_empty() {
        let shellcheck = setup::conda_program(workspace, "shellcheck", SHELLCHECK_VERSION)?;
        process::run(
            workspace
                .program(shellcheck)
                .arg("--external-sources")
                .args(shell),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_is_recognized_by_its_extension_or_its_first_line() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text, language) in [
            ("a.mjs", "", Some(Language::JavaScript)),
            ("a.py", "", Some(Language::Python)),
            ("run", "#!/usr/bin/env bash\n", Some(Language::Shell)),
            ("postinst", "#!/bin/sh -e\n", Some(Language::Shell)),
            ("tool", "#!/usr/bin/python3\n", Some(Language::Python)),
            ("LICENSE", "sh\n", None),
            ("a.rs", "#![allow(sh)]\n", None),
        ] {
            let file = dir.path().join(name);
            fs::write(&file, text).unwrap();
            assert_eq!(Language::of(&file), language, "{name}");
        }
    }
}
