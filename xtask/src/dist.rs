//! `cargo xtask dist`: builds the files of a release.
//!
//! The output depends only on the commit and on the versions of the tools. Every timestamp is that of the commit.

mod binary;
mod image;
mod packages;
pub(crate) mod publish;
mod release;
mod repository;
mod sbom;
pub(crate) mod test;

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};

use self::{
    release::{Arch, Release, VERSION, copy, sha256},
    repository::Repository,
};
use crate::{process, setup, workspace::Workspace};

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Architecture to build for (repeatable).
    #[arg(long, default_values = ["amd64", "arm64"])]
    arch: Vec<Arch>,
    /// Package this binary instead of building one. Give one for each --arch.
    #[arg(long)]
    binary: Vec<PathBuf>,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    ensure!(
        options.binary.is_empty() || options.binary.len() == options.arch.len(),
        "give one --binary for each --arch"
    );
    setup::debian_programs(&[("dpkg-deb", "dpkg"), ("rpmbuild", "rpm")])?;
    rustix::process::umask(rustix::fs::Mode::WGRP | rustix::fs::Mode::WOTH);
    let mut binaries = Vec::new();
    for (n, &arch) in options.arch.iter().enumerate() {
        let path = match options.binary.get(n) {
            Some(path) => std::path::absolute(path)?,
            None => binary::build(workspace, arch)?,
        };
        binaries.push((arch, path));
    }

    let release = Release::start(workspace)?;
    let native = binaries.iter().find(|(arch, _)| arch.is_native());
    let (arch, path) = native.or(binaries.first()).context("no architecture")?;
    let shared = packages::shared_files(&release, || arch.command(path))?;
    for (arch, binary) in &binaries {
        let sbom = sbom::write(&release, *arch, binary)?;
        packages::build(&release, *arch, binary, &sbom, &shared)?;
    }
    image::build(&release, &binaries)?;

    let chart = release.scratch("chart")?;
    copy(
        &release.source("deploy/helm/meridian"),
        &chart.join("meridian"),
    )?;
    let repository = Repository::from_env();
    if let Some(repository) = &repository {
        let values = chart.join("meridian/values.yaml");
        let line = format!("  repository: {}", repository.image());
        fs::write(
            &values,
            fs::read_to_string(&values)?.replacen(r#"  repository: """#, &line, 1),
        )?;
    }
    let archive = release.out.join(format!("meridian-{VERSION}.tgz"));
    process::run(release.tar(&archive, &chart, 0).args(["-cz", "meridian"]))?;

    let script = fs::read_to_string(release.source("deploy/package/install.sh"))?
        .replace("@VERSION@", VERSION)
        .replace(
            "@DOWNLOADS@",
            &repository
                .map(|repository| repository.downloads())
                .unwrap_or_default(),
        )
        .replace("@CHECKSUMS@", &checksums(&release)?);
    fs::write(release.out.join("install.sh"), script)?;
    let sums = checksums(&release)?;
    fs::write(release.out.join("SHA256SUMS"), &sums)?;
    println!("{sums}dist: the files are in {}", release.out.display());
    Ok(())
}

/// Lists the files that exist so far, as `sha256sum` does.
fn checksums(release: &Release<'_>) -> Result<String> {
    let mut files = fs::read_dir(&release.out)?.collect::<Result<Vec<_>, _>>()?;
    files.sort_by_key(fs::DirEntry::file_name);
    let mut sums = String::new();
    for file in files {
        sums += &format!(
            "{}  {}\n",
            sha256(&file.path())?,
            file.file_name().display()
        );
    }
    Ok(sums)
}
