//! Builds a static, stripped binary that contains no path or time of the build machine.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::release::Arch;
use crate::{process, setup, workspace::Workspace};

pub(super) fn build(workspace: &Workspace, arch: Arch) -> Result<PathBuf> {
    let target = arch.target();
    // Rust brings its own musl, so only the C dependencies need musl's compiler wrapper.
    let [compiler, linker] = ["musl", "gnu"].map(|libc| format!("{}-linux-{libc}-gcc", arch.cpu()));
    let musl = format!("musl-dev:{}", arch.name());
    let gcc = format!("gcc-{}-linux-gnu", arch.cpu().replace('_', "-"));
    setup::debian_programs(&[(&compiler, &musl), (&linker, &gcc)])?;
    let sysroot = process::output(workspace.program("rustc").arg("--print=sysroot"))?;
    let libraries = Path::new(sysroot.trim()).join("lib/rustlib");
    if !libraries.join(&target).exists() {
        process::run(workspace.program("rustup").args(["target", "add", &target]))?;
    }

    let paths = path_replacements(workspace, &libraries)?;
    let flags = |flag: &str| {
        paths
            .iter()
            .map(|(from, to)| format!("{flag}={}={to}", from.display()))
            .collect::<Vec<_>>()
    };
    let variable = target.replace('-', "_");
    let mut cargo = workspace.cargo(["rustc", "--locked", "--profile=dist", "--target", &target]);
    cargo
        .args([
            "--package=meridian-cli",
            "--bin=meridian",
            "--",
            "-Cstrip=symbols",
        ])
        .env(
            "CARGO_ENCODED_RUSTFLAGS",
            flags("--remap-path-prefix").join("\x1f"),
        )
        .env("CFLAGS", flags("-ffile-prefix-map").join(" "))
        .env(format!("CC_{variable}"), compiler)
        .env(
            format!("CARGO_TARGET_{}_LINKER", variable.to_uppercase()),
            linker,
        )
        // mimalloc contains `__DATE__`. A fixed time makes cached and clean builds identical.
        .env("SOURCE_DATE_EPOCH", "0");
    process::run(&mut cargo)?;

    let binary = workspace.binary(&format!("{target}/dist"), "meridian");
    let headers = process::output(Command::new("readelf").arg("-ldS").arg(&binary))?;
    for entry in ["INTERP", "NEEDED", ".symtab"] {
        ensure!(
            !headers.contains(entry),
            "the binary is not static and stripped: it has {entry}"
        );
    }
    let contents = String::from_utf8_lossy(&fs::read(&binary)?).into_owned();
    for (path, replacement) in &paths {
        let path = path.to_string_lossy();
        ensure!(
            path == **replacement || !contents.contains(&*path),
            "the binary is not reproducible: it contains the path {path}"
        );
    }
    Ok(binary)
}

/// Returns the directories that differ between machines, each with its name in the binary. Cargo already
/// uses relative paths for the workspace.
fn path_replacements(workspace: &Workspace, libraries: &Path) -> Result<[(PathBuf, String); 3]> {
    let cargo = env::var_os("CARGO_HOME").map(PathBuf::from);
    let cargo = cargo.or_else(|| Some(env::home_dir()?.join(".cargo")));
    let version = process::output(workspace.program("rustc").arg("-vV"))?;
    let commit = version
        .lines()
        .find_map(|line| line.strip_prefix("commit-hash: "));
    let commit = commit.context("`rustc -vV` prints no commit")?;
    Ok([
        (cargo.context("CARGO_HOME is not set")?, "/cargo".to_owned()),
        (
            workspace.metadata().target_directory.clone().into(),
            "/target".to_owned(),
        ),
        // This is the path that rustc uses if the component rust-src is not installed.
        (libraries.join("src/rust"), format!("/rustc/{commit}")),
    ])
}
