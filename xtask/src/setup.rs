//! `cargo xtask setup`: installs the programs that tests need. It starts no services.
//!
//! In CI, setup fails if a program is missing afterwards. Elsewhere only etcd is required, and tests that need
//! another missing program are skipped.

mod debian;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::{
    process::{self, OnTimeout},
    workspace::Workspace,
};

const ETCD_VERSION: &str = "3.6.16";

/// The newest release that conda-forge has.
const CONSUL_VERSION: &str = "1.7.3";

/// Each program and its Go module under `go.etcd.io/etcd`.
const ETCD_PROGRAMS: [(&str, &str); 3] = [
    ("etcd", "server"),
    ("etcdctl", "etcdctl"),
    ("etcdutl", "etcdutl"),
];

/// etcd3 0.12.0 contains generated code that only protobuf 3 accepts.
const PYTHON_PACKAGES: [&str; 5] = [
    "etcd3==0.12.0",
    "protobuf==3.20.3",
    "grpcio>=1.60,<2",
    "tenacity<10",
    "py-consul==1.8.0",
];

/// Allows for a slow network, and for a Rust build that runs at the same time.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(20);

/// The pauses before a failed installation is tried again.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(20)];

/// With the same flags for every program, Go compiles its standard library once.
const GO_BUILD: [&str; 6] = [
    "build",
    "-trimpath",
    "-buildvcs=false",
    "-gcflags=all=-dwarf=false",
    "-ldflags=-s -w",
    "-o",
];

/// A program to install. `meridian-testkit` looks for it in the same places.
struct Tool {
    name: &'static str,
    is_installed: fn(&Workspace) -> bool,
    install: fn(&Workspace) -> Result<()>,
}

const ETCD: Tool = Tool {
    name: "etcd (built with Go)",
    is_installed: |workspace| has_built_etcd(&workspace.tools()),
    install: |workspace| etcd_for(&workspace.tools(), None).map(drop),
};

const OLDER_ETCD: Tool = Tool {
    name: "etcd (Debian)",
    is_installed: |_| process::on_path("etcd").is_some() && process::on_path("etcdctl").is_some(),
    install: |_| debian::install(&["etcd-server", "etcd-client"]),
};

const PORCUPINE: Tool = Tool {
    name: "Porcupine (built with Go)",
    is_installed: has_current_porcupine,
    install: |workspace| {
        let mut go = go(&workspace.root().join("tests/porcupine"))?;
        download(go.args(GO_BUILD).arg(workspace.tools().join("porcupine")))
    },
};

/// What `cargo xtask test` needs beyond the unit tests.
const TEST_TOOLS: &[Tool] = &[
    Tool {
        name: "iproute2 (Debian)",
        is_installed: |_| process::on_path("ip").is_some(),
        install: |_| debian::install(&["iproute2"]),
    },
    Tool {
        name: "ZooKeeper and kazoo (Debian)",
        is_installed: |_| {
            Path::new("/usr/share/zookeeper/bin/zkCli.sh").exists()
                && Path::new("/usr/lib/python3/dist-packages/kazoo").exists()
        },
        install: |_| debian::install(&["zookeeper", "python3-kazoo"]),
    },
    Tool {
        name: "Python clients",
        is_installed: |workspace| {
            let mut python = Command::new(workspace.tools().join("venv/bin/python"));
            process::output(python.args(["-c", "import etcd3, consul"])).is_ok()
        },
        install: |workspace| install_python_clients(&workspace.tools()),
    },
    Tool {
        name: "Consul (conda-forge)",
        is_installed: |workspace| {
            env::var_os("CONSUL_BIN").is_some() || has_program(workspace, "consul", "consul")
        },
        install: |workspace| {
            conda_install(
                &workspace.tools().join("consul"),
                &format!("consul={CONSUL_VERSION}"),
            )
        },
    },
];

/// What only `cargo xtask test-all` and the campaigns need.
const OTHER_TOOLS: &[Tool] = &[
    OLDER_ETCD,
    Tool {
        name: "Kerberos (Debian)",
        is_installed: |_| {
            Path::new("/usr/sbin/kadmin.local").exists() && Path::new("/usr/bin/kvno").exists()
        },
        install: |_| debian::install(&["krb5-kdc", "krb5-admin-server", "krb5-user"]),
    },
    Tool {
        name: "SeaweedFS (conda-forge)",
        is_installed: |workspace| has_program(workspace, "seaweedfs", "weed"),
        install: |workspace| conda_install(&workspace.tools().join("seaweedfs"), "seaweedfs=4.18"),
    },
];

/// Installs one release of etcd, and the linearizability checker.
pub(crate) fn for_unit_tests(workspace: &Workspace) -> Result<()> {
    let tools = workspace.tools();
    fs::create_dir_all(&tools).with_context(|| format!("cannot create {}", tools.display()))?;
    ensure!(
        ETCD.ensure_installed(workspace)? || OLDER_ETCD.ensure_installed(workspace)?,
        "cannot install etcd. Put etcd and etcdctl on PATH, or install Go, and run `cargo xtask setup` again."
    );
    install_all(workspace, &[PORCUPINE])
}

/// Installs what `cargo xtask test` needs.
pub(crate) fn for_test(workspace: &Workspace) -> Result<()> {
    for_unit_tests(workspace)?;
    install_all(workspace, TEST_TOOLS)
}

/// Installs what `cargo xtask test-all` and the campaigns need.
pub(crate) fn for_all_tests(workspace: &Workspace) -> Result<()> {
    for_test(workspace)?;
    install_all(workspace, OTHER_TOOLS)
}

fn install_all(workspace: &Workspace, tools: &[Tool]) -> Result<()> {
    tools
        .iter()
        .try_for_each(|tool| tool.ensure_installed(workspace).map(drop))
}

impl Tool {
    /// Returns whether the tool is available afterwards. In CI, it is an error if not.
    fn ensure_installed(&self, workspace: &Workspace) -> Result<bool> {
        let name = self.name;
        if !(self.is_installed)(workspace) {
            println!("setup: {name}: installing");
            if let Err(error) = (self.install)(workspace) {
                println!("setup: {name}: {error:#}");
            }
        }
        let is_available = (self.is_installed)(workspace);
        if is_available {
            println!("setup: {name}: available");
        } else {
            let is_ci = env::var_os("CI").is_some_and(|value| value == "true");
            ensure!(!is_ci, "cannot install {name}");
            println!("setup: {name}: NOT AVAILABLE; tests that need it will be skipped");
        }
        Ok(is_available)
    }
}

/// Whether `program` is in PATH, or in the conda environment `prefix`.
fn has_program(workspace: &Workspace, prefix: &str, program: &str) -> bool {
    let installed = workspace.tools().join(prefix).join("bin").join(program);
    installed.is_file() || process::on_path(program).is_some()
}

fn has_current_porcupine(workspace: &Workspace) -> bool {
    let modified = |path: PathBuf| path.metadata().and_then(|file| file.modified()).ok();
    let built = modified(workspace.tools().join("porcupine"));
    let sources = workspace.root().join("tests/porcupine");
    ["main.go", "go.mod"]
        .iter()
        .all(|name| modified(sources.join(name)) <= built)
}

/// Returns the path of a cargo subcommand, and installs it if it is not in PATH.
pub(crate) fn cargo_tool(workspace: &Workspace, name: &str, version: &str) -> Result<PathBuf> {
    let root = workspace.tools().join(format!("{name}-{version}"));
    let program = process::on_path(name).unwrap_or(root.join("bin").join(name));
    // conda-forge has a binary; compiling takes ten minutes on two cores.
    if !program.exists() && conda_install(&root, &format!("{name}={version}")).is_err() {
        let mut compile =
            workspace.cargo(["install", name, "--locked", "--debug", "--version", version]);
        process::run(compile.arg("--root").arg(&root))
            .with_context(|| format!("cannot install {name}"))?;
    }
    Ok(program)
}

/// Installs Prometheus, which only the tests of the alerts need.
pub(crate) fn prometheus() -> Result<()> {
    if ["prometheus", "promtool"]
        .into_iter()
        .all(|name| process::on_path(name).is_some())
    {
        return Ok(());
    }
    debian::install(&["prometheus"]).context("put prometheus and promtool in PATH")
}

/// Installs a package from conda-forge into `prefix`.
pub(crate) fn conda_install(prefix: &Path, package: &str) -> Result<()> {
    let program = process::on_path("micromamba").context("micromamba is not installed")?;
    let flags = [
        "create",
        "--quiet",
        "--yes",
        "--channel",
        "conda-forge",
        "--prefix",
    ];
    download(Command::new(program).args(flags).arg(prefix).arg(package))
}

fn has_built_etcd(tools: &Path) -> bool {
    let dir = tools.join(format!("etcd-{ETCD_VERSION}"));
    ETCD_PROGRAMS
        .iter()
        .all(|(name, _)| dir.join(name).is_file())
}

/// Returns the directory with etcd's static programs, and builds them if necessary. `arch` is Go's name of a foreign architecture.
pub(crate) fn etcd_for(tools: &Path, arch: Option<&str>) -> Result<PathBuf> {
    let name = arch.map_or(format!("etcd-{ETCD_VERSION}"), |arch| {
        format!("{arch}-etcd-{ETCD_VERSION}")
    });
    if arch.map_or(has_built_etcd(tools), |_| tools.join(&name).is_dir()) {
        return Ok(tools.join(name));
    }
    std::fs::create_dir_all(tools)?;
    let sources = TempDir::with_prefix_in(".go-module-", tools)?;
    let package = |module| format!("go.etcd.io/etcd/{module}/v3");
    execute(go(sources.path())?.args(["mod", "init", "meridian.invalid/tools"]))?;
    download(
        go(sources.path())?
            .arg("get")
            .args(ETCD_PROGRAMS.map(|(_, module)| format!("{}@v{ETCD_VERSION}", package(module)))),
    )?;
    create_atomically(tools, &name, |dir| {
        for (name, module) in ETCD_PROGRAMS {
            let mut build = go(sources.path())?;
            build.envs(arch.map(|arch| ("GOARCH", arch))).args(GO_BUILD);
            execute(build.arg(dir.join(name)).arg(package(module)))?;
        }
        Ok(())
    })?;
    Ok(tools.join(name))
}

fn go(module: &Path) -> Result<Command> {
    let program = process::on_path("go").unwrap_or_else(|| "/usr/local/go/bin/go".into());
    ensure!(program.is_file(), "Go is not installed");
    let mut command = Command::new(program);
    command.current_dir(module).env("CGO_ENABLED", "0");
    Ok(command)
}

/// Creates a virtual environment. Use only its `bin/python`: the other scripts in `bin` refer to the temporary
/// path where it was built.
fn install_python_clients(tools: &Path) -> Result<()> {
    create_atomically(tools, "venv", |dir| {
        execute(Command::new("python3").args(["-m", "venv"]).arg(dir))
            .context("cannot create a virtual environment (on Debian, install python3-venv)")?;
        let mut pip = Command::new(dir.join("bin/python"));
        pip.args(["-m", "pip", "install", "--quiet", "--no-input"]);
        download(pip.arg("--disable-pip-version-check").args(PYTHON_PACKAGES))
    })
}

/// Lets `create` make a directory at a temporary path, then replaces `tools/name` with it.
fn create_atomically(
    tools: &Path,
    name: &str,
    create: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let scratch = TempDir::with_prefix_in(".building-", tools)?;
    let (new, destination) = (scratch.path().join("new"), tools.join(name));
    create(&new)?;
    if destination.exists() {
        fs::rename(&destination, scratch.path().join("old"))?;
    }
    Ok(fs::rename(new, destination)?)
}

fn execute(command: &mut Command) -> Result<()> {
    process::run_within(command, COMMAND_TIMEOUT, OnTimeout::Kill)
}

/// Runs a command that uses the network, and tries again if it fails.
fn download(command: &mut Command) -> Result<()> {
    retry(&RETRY_DELAYS, || execute(command))
}

fn retry(delays: &[Duration], mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    for delay in delays {
        match attempt() {
            Ok(()) => return Ok(()),
            Err(error) => println!("setup: {error:#}; trying again in {delay:?}"),
        }
        thread::sleep(*delay);
    }
    attempt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_is_repeated_until_it_succeeds_or_has_no_attempts_left() {
        for (failures, succeeds, expected_attempts) in [(0, true, 1), (2, true, 3), (9, false, 3)] {
            let mut attempts = 0;
            let result = retry(&[Duration::ZERO; 2], || {
                attempts += 1;
                ensure!(attempts > failures, "connection reset");
                Ok(())
            });
            assert_eq!(result.is_ok(), succeeds);
            assert_eq!(attempts, expected_attempts);
        }
    }
}
