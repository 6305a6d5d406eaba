//! Builds the archive, the Debian package and the RPM package from one tree of files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use super::release::{Arch, Release, VERSION, copy, write};
use crate::process;

/// The files in `deploy/package`, and where they are installed.
const FILES: [(&str, &str); 3] = [
    ("meridian.toml", "etc/meridian/meridian.toml"),
    (
        "meridian.service",
        "usr/lib/systemd/system/meridian.service",
    ),
    ("sysusers.conf", "usr/lib/sysusers.d/meridian.conf"),
];

const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/meridian"),
    ("fish", "usr/share/fish/vendor_completions.d/meridian.fish"),
    ("zsh", "usr/share/zsh/site-functions/_meridian"),
];

const DOC_DIR: &str = "usr/share/doc/meridian";

/// These keep their relative paths, so that the links between them work.
const DOCS: [&str; 7] = [
    "README.md",
    "SECURITY.md",
    "CHANGELOG.md",
    "LICENSE",
    "docs",
    "conf/examples",
    "deploy",
];

/// Returns a tree with the files that are the same on all architectures.
pub(super) fn shared_files(
    release: &Release<'_>,
    meridian: impl Fn() -> Command,
) -> Result<PathBuf> {
    let root = release.scratch("shared")?;
    for (from, to) in FILES {
        copy(&release.source("deploy/package").join(from), &root.join(to))?;
    }
    for path in DOCS {
        copy(&release.source(path), &root.join(DOC_DIR).join(path))?;
    }
    for (shell, path) in COMPLETIONS {
        let script = process::output(meridian().args(["generate", "completions", shell]))?;
        write(&root.join(path), &script)?;
    }
    let pages = release.scratch("man")?;
    process::run(meridian().args(["generate", "man"]).arg(&pages))?;
    process::run(release.tool("gzip").arg("-9nr").arg(&pages))?;
    copy(&pages, &root.join("usr/share/man/man1"))?;
    Ok(root)
}

pub(super) fn build(
    release: &Release<'_>,
    arch: Arch,
    binary: &Path,
    sbom: &Path,
    shared: &Path,
) -> Result<()> {
    let root = release.scratch(arch.name())?;
    copy(shared, &root)?;
    copy(binary, &root.join("usr/bin/meridian"))?;
    copy(&release.etcd(arch)?, &root.join("usr/lib/meridian"))?;
    copy(sbom, &root.join(DOC_DIR).join("sbom.cdx.json"))?;

    let archive = release
        .out
        .join(format!("meridian-{VERSION}-linux-{}.tar.gz", arch.name()));
    process::run(
        release
            .tar(&archive, &root.join("usr"), 0)
            .args(["-cz", "bin", "lib", "share"]),
    )?;
    // In both formats, `~` sorts a pre-release before its release.
    let version = VERSION.replace('-', "~");
    rpm(release, arch, &version, &root)?;
    deb(release, arch, &version, &root)
}

fn rpm(release: &Release<'_>, arch: Arch, version: &str, root: &Path) -> Result<()> {
    let mut rpmbuild = release.tool("rpmbuild");
    rpmbuild.args([
        "-bb",
        "--quiet",
        "--nodeps",
        "--target",
        &format!("{}-linux", arch.cpu()),
    ]);
    for definition in [
        format!("meridian_version {version}"),
        format!("meridian_root {}", root.display()),
        format!("_rpmdir {}", release.out.display()),
    ] {
        rpmbuild.args(["--define", &definition]);
    }
    process::output(rpmbuild.arg(release.source("deploy/package/meridian.spec"))).map(drop)
}

/// Adapts `root` to Debian's conventions, and packs it.
fn deb(release: &Release<'_>, arch: Arch, version: &str, root: &Path) -> Result<()> {
    let zsh = root.join("usr/share/zsh");
    fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))?;
    copy(
        &release.source("LICENSE"),
        &root.join(DOC_DIR).join("copyright"),
    )?;
    let mut find = release.tool("find");
    let files = process::output(find.current_dir(root).args(["usr", "-type", "f"]))?;
    let mut files: Vec<_> = files.lines().collect();
    files.sort_unstable();
    let mut kibibytes = 0;
    for file in &files {
        kibibytes += root.join(file).metadata()?.len().div_ceil(1024);
    }

    let debian = root.join("DEBIAN");
    copy(&release.source("deploy/package/debian"), &debian)?;
    let sums = process::output(release.tool("md5sum").current_dir(root).args(files))?;
    write(&debian.join("md5sums"), &sums)?;
    let control = fs::read_to_string(debian.join("control"))?
        + &format!(
            "Version: {version}\nArchitecture: {}\nInstalled-Size: {kibibytes}\n",
            arch.name()
        );
    write(&debian.join("control"), &control)?;
    let mut dpkg = release.tool("dpkg-deb");
    dpkg.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]);
    process::output(dpkg.arg(root).arg(&release.out)).map(drop)
}
