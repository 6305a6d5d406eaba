//! Writes a software bill of materials in CycloneDX format: what is linked into the binary and into etcd.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::release::{Arch, Release, VERSION, sha256};
use crate::process;
use crate::setup;

pub(super) fn write(release: &Release<'_>, arch: Arch, binary: &Path) -> Result<PathBuf> {
    // Unlike `cargo metadata`, this leaves out features that only tests enable.
    let mut cargo = release
        .workspace
        .cargo(["tree", "--locked", "--package=meridian-cli"]);
    cargo.args([
        "--edges=normal,no-proc-macro",
        "--prefix=none",
        "--format={l}|{p}",
    ]);
    let tree = process::output(cargo.args(["--target", &arch.target()]))?;
    let crates: Option<BTreeSet<_>> = tree.lines().map(parse_line).collect();

    let lock: toml::Table = fs::read_to_string(release.source("Cargo.lock"))?.parse()?;
    let locked = lock["package"].as_array().into_iter().flatten();
    let checksums: BTreeMap<_, _> = locked
        .filter_map(|package| {
            let field = |name: &str| package.get(name)?.as_str();
            Some(((field("name")?, field("version")?), field("checksum")?))
        })
        .collect();

    let rustc = process::output(release.workspace.program("rustc").arg("--version"))?;
    let mut components = vec![json!({
        "type": "library",
        "name": "rust-std",
        "version": rustc.split(' ').nth(1),
        "description": format!("The Rust standard library for {}, with its copy of musl", arch.target()),
    })];
    for (name, version, license) in crates.context("cannot parse the output of `cargo tree`")? {
        // Meridian's own crates have no checksum.
        if let Some(checksum) = checksums.get(&(name, version)) {
            components.push(json!({
                "type": "library",
                "name": name,
                "version": version,
                "purl": format!("pkg:cargo/{name}@{}", version.replace('+', "%2B")),
                "licenses": [{ "expression": license.replace('/', " OR ") }],
                "hashes": [{ "alg": "SHA-256", "content": checksum }],
            }));
        }
    }
    components.extend(go_modules(&release.etcd(arch)?)?);
    let licences = fs::read_to_string(release.source("app/admin/page/vendor/LICENSE"))?;
    components.extend(licences.lines().filter_map(npm_package));
    let document = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": release.date()?,
            "component": {
                "type": "application",
                "name": "meridian",
                "version": VERSION,
                "licenses": [{ "expression": env!("CARGO_PKG_LICENSE") }],
                "hashes": [{ "alg": "SHA-256", "content": sha256(binary)? }],
            },
        },
        "components": components,
    });
    let path = release
        .out
        .join(format!("meridian-{VERSION}-linux-{}.cdx.json", arch.name()));
    fs::write(&path, format!("{document:#}\n"))?;
    Ok(path)
}

/// Returns the component for a heading in the licences of the pages' libraries, such as `== diff 1.0.0 (MIT): diff.js`.
fn npm_package(line: &str) -> Option<Value> {
    let (package, rest) = line.strip_prefix("== ")?.split_once(" (")?;
    let (name, version) = package.split_once(' ')?;
    let (license, _files) = rest.split_once("):")?;
    Some(json!({
        "type": "library",
        "name": name,
        "version": version,
        "purl": format!("pkg:npm/{name}@{version}"),
        "licenses": [{ "expression": license }],
    }))
}

/// Returns a component for each Go module in the programs of a directory.
fn go_modules(dir: &Path) -> Result<Vec<Value>> {
    let text = process::output(setup::go(dir)?.args(["version", "-m", "."]))?;
    let modules: BTreeSet<_> = text
        .lines()
        .filter_map(|line| match line.split('\t').collect::<Vec<_>>()[..] {
            [_, "mod" | "dep", name, version, ..] => Some((name, version)),
            [heading] => Some(("stdlib", heading.split_once(": go")?.1)),
            _ => None,
        })
        .collect();
    let component = |(name, version): (&str, &str)| {
        json!({
            "type": "library",
            "name": name,
            "version": version,
            "purl": format!("pkg:golang/{name}@{}", version.replace('+', "%2B")),
        })
    };
    Ok(modules.into_iter().map(component).collect())
}

/// Returns the name, version and licence in a line such as `MIT|bytes v1.10.0 (*)`.
fn parse_line(line: &str) -> Option<(&str, &str, &str)> {
    let (license, package) = line.split_once('|')?;
    let mut words = package.split(' ');
    Some((words.next()?, words.next()?.strip_prefix('v')?, license))
}
