//! Paths of the workspace, and commands that run in it.

use std::{
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use cargo_metadata::{Metadata, MetadataCommand};

/// Variables that `cargo run` sets. Passing them to a nested cargo would trigger rebuilds.
const CARGO_RUN_VARIABLES: [&str; 4] = [
    "CARGO_PKG_",
    "CARGO_MANIFEST_",
    "CARGO_BIN_",
    "CARGO_CRATE_",
];

#[derive(Debug)]
pub(crate) struct Workspace {
    root: PathBuf,
    cargo: OsString,
    metadata: Metadata,
}

impl Workspace {
    /// Opens the workspace that this program was built from.
    pub(crate) fn open() -> Result<Self> {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let here =
            env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
        let metadata = MetadataCommand::new()
            .cargo_path(&cargo)
            .current_dir(PathBuf::from(here))
            .other_options(["--locked".to_owned()])
            .no_deps()
            .exec()
            .context("cannot read `cargo metadata`")?;
        Ok(Self {
            root: metadata.workspace_root.clone().into(),
            cargo,
            metadata,
        })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the relative paths of the project's own files. The workspace need not be a git clone.
    pub(crate) fn files(&self) -> Result<Vec<String>> {
        let mut files = Vec::new();
        let mut directories = vec![self.root.clone()];
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(directory)? {
                let entry = entry?;
                let path = entry.path();
                if !entry.file_type()?.is_dir() {
                    files.push(path.strip_prefix(&self.root)?.display().to_string());
                } else if has_sources(&path) {
                    directories.push(path);
                }
            }
        }
        files.sort();
        Ok(files)
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Returns the directory where `setup` installs tools.
    pub(crate) fn tools(&self) -> PathBuf {
        self.root.join(".meridian/tools")
    }

    /// Returns the path that one of our binaries has when built with `profile`.
    pub(crate) fn binary(&self, profile: &str, name: &str) -> PathBuf {
        self.metadata
            .target_directory
            .as_std_path()
            .join(profile)
            .join(name)
    }

    pub(crate) fn cargo<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = self.program(&self.cargo);
        command.args(arguments);
        command
    }

    /// Returns a command that runs `program` in the workspace root.
    pub(crate) fn program(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.root);
        for (name, _) in env::vars_os() {
            if name.to_str().is_some_and(|name| {
                CARGO_RUN_VARIABLES
                    .iter()
                    .any(|prefix| name.starts_with(prefix))
            }) {
                command.env_remove(name);
            }
        }
        command
    }
}

/// Excludes hidden directories except `.ci`, and those with downloads or the results of a build.
fn has_sources(directory: &Path) -> bool {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let is_cache = directory.join("CACHEDIR.TAG").exists();
    let is_hidden = name.starts_with('.') && name != ".ci";
    !(is_hidden || name == "node_modules" || name == "target" || is_cache)
}
