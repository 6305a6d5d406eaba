//! Checks which crates each component depends on, and that manifests inherit from the workspace.

use std::fs;

use anyhow::Result;
use cargo_metadata::DependencyKind;
use toml::Value;

use crate::{process, workspace::Workspace};

/// Crates that may depend on any component. Our crates are named without `meridian-` here.
const TOP_LEVEL: &[&str] = &["cli", "node", "tests", "test-features", "fuzz", "bench"];

/// Each component and the components that it may depend on. See ARCHITECTURE.md.
const COMPONENTS: &[(&str, &str)] = &[
    ("advice", ""),
    ("bucket", "runtime"),
    ("conf", "runtime"),
    ("format", ""),
    ("keyspace", ""),
    ("macros", ""),
    ("problems", ""),
    ("runtime", ""),
    ("testkit", ""),
    // It checks the prerequisites of the tests before anything large is compiled.
    ("xtask", ""),
    ("etcd-api", "keyspace"),
    ("revlog", "keyspace"),
    ("home", "etcd-api keyspace revlog runtime"),
    ("embedded", "etcd-api home keyspace revlog runtime"),
    ("etcd-client", "etcd-api home keyspace revlog runtime"),
    (
        "site",
        "bucket engine etcd-api etcd-client home keyspace link problems relay standby revlog runtime",
    ),
    (
        "admin",
        "archive conf engine history home keyspace link problems relay standby revlog runtime site",
    ),
    (
        "data",
        "admin archive catalog conf engine etcd-api frontend history home keyspace runtime",
    ),
    (
        "installation",
        "bucket conf etcd-api etcd-client home keyspace link problems relay standby revlog runtime site",
    ),
    ("link", "keyspace runtime"),
    ("relay", "home keyspace link revlog runtime"),
    ("standby", "home keyspace revlog runtime"),
    ("history", "home keyspace revlog runtime"),
    (
        "archive",
        "bucket history home keyspace problems standby revlog runtime",
    ),
    ("engine", "home keyspace revlog runtime"),
    (
        "gateway-etcd",
        "conf engine etcd-api frontend home keyspace revlog runtime",
    ),
    ("catalog", "engine history home keyspace runtime"),
    (
        "gateway-consul",
        "catalog conf engine frontend history home keyspace revlog runtime",
    ),
    (
        "frontend",
        "catalog conf engine history home keyspace runtime",
    ),
    (
        "gateway-nacos",
        "catalog conf engine frontend history home keyspace runtime",
    ),
    (
        "gateway-zookeeper",
        "conf engine frontend history home keyspace revlog runtime",
    ),
];

/// Third-party crates and the only components that may use them.
const RESTRICTED: &[(&str, &str)] = &[
    // It makes the compiler slow, so it serves only the traits of `object_store`. See `crates/macros`.
    ("async-trait", "archive bucket"),
    ("quinn", "link"),
    ("quinn-proto", "link"),
    ("quinn-udp", "link tests"),
    // Components return typed errors. These only show theirs to an operator.
    (
        "anyhow",
        "admin cli frontend gateway-consul gateway-etcd gateway-nacos gateway-zookeeper installation node tests testkit bench xtask",
    ),
];

/// aws-lc-rs is our only cryptography provider.
const BANNED: &[&str] = &["ring", "openssl-sys"];

pub(super) fn check(workspace: &Workspace) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for package in workspace.metadata().workspace_packages() {
        let path = &package.manifest_path;
        for dependency in &package.dependencies {
            let name = dependency.name.as_str();
            let test_support = dependency.kind == DependencyKind::Development
                && matches!(
                    (package.name.as_str(), name),
                    (_, "meridian-testkit" | "meridian-embedded" | "meridian-etcd-api" | "meridian-etcd-client" | "anyhow")
                        // Its simulation checks what the status shows.
                        | ("meridian-installation", "meridian-admin")
                );
            if !test_support && !may_depend(package.name.trim_start_matches("meridian-"), name) {
                problems.push(format!(
                    "{path}: must not depend on {name} (see {})",
                    file!()
                ));
            }
        }
        for key in not_inherited(&toml::from_str(&fs::read_to_string(path)?)?) {
            problems.push(format!("{path}: use `{key}.workspace = true`"));
        }
    }
    // Unlike Cargo.lock, `cargo tree` lists only what is actually built.
    let tree = process::output(&mut workspace.cargo([
        "tree",
        "--locked",
        "--workspace",
        "--prefix",
        "none",
    ]))?;
    for name in BANNED {
        if tree.contains(&format!("\n{name} ")) {
            problems.push(format!("Cargo.lock: use aws-lc-rs instead of {name} (see `cargo tree --workspace -i {name}`)"));
        }
    }
    Ok(problems)
}

fn may_depend(component: &str, dependency: &str) -> bool {
    let lists = |table: &[(&str, &str)], key: &str, name: &str| {
        let (_, names) = table.iter().find(|row| row.0 == key)?;
        Some(names.split(' ').any(|listed| listed == name))
    };
    match dependency.strip_prefix("meridian-") {
        Some("macros" | "advice" | "format") => true,
        Some(ours) => lists(COMPONENTS, component, ours).unwrap_or(TOP_LEVEL.contains(&component)),
        None => lists(RESTRICTED, dependency, component).unwrap_or(true),
    }
}

/// Returns the keys of `manifest` that should come from the workspace but do not.
fn not_inherited(manifest: &Value) -> Vec<&str> {
    let mut entries = vec![("lints", manifest.get("lints"))];
    for key in ["version", "edition", "rust-version", "license", "publish"] {
        entries.push((key, manifest["package"].get(key)));
    }
    for kind in ["dependencies", "dev-dependencies", "build-dependencies"] {
        let table = manifest.get(kind).and_then(Value::as_table);
        for (name, value) in table.into_iter().flatten() {
            entries.push((name, Some(value)));
        }
    }
    entries.retain(|(_, value)| value.and_then(|value| value.get("workspace")).is_none());
    entries.into_iter().map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_dependencies_are_allowed() {
        assert!(may_depend("engine", "meridian-home") && may_depend("cli", "meridian-standby"));
        assert!(may_depend("link", "quinn") && may_depend("engine", "bytes"));
        assert!(!may_depend("engine", "meridian-relay"));
        assert!(!may_depend("link", "meridian-revlog") && !may_depend("relay", "quinn"));
        assert!(!may_depend("unlisted", "meridian-home"));
        assert!(!may_depend("cli", "quinn"));
    }

    #[test]
    fn keys_that_are_not_inherited_are_reported() {
        let manifest = "[package]\nversion.workspace = true\nedition = '2021'\nlicense.workspace = true\n\
            rust-version.workspace = true\npublish.workspace = true\n[dev-dependencies]\na = '1'\nb.workspace = true";
        let manifest = toml::from_str(manifest).unwrap();
        assert_eq!(not_inherited(&manifest), ["lints", "edition", "a"]);
    }
}
