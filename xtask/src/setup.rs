//! `cargo xtask setup`: installs the programs that tests need. It starts no services.
//!
//! In CI, setup fails if a program is missing afterwards. Elsewhere only etcd is required, and tests that need
//! another missing program are skipped.

mod debian;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use meridian_testkit::{prerequisite::is_ci, release};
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

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Options {
    /// Install only etcd, and only if no version is available.
    #[arg(long)]
    pub(crate) required_only: bool,
}

/// A program to install. Both functions take the tools directory.
struct Tool {
    name: &'static str,
    is_installed: fn(&Path) -> bool,
    install: fn(&Path) -> Result<()>,
}

const ETCD_RELEASES: [Tool; 2] = [
    Tool {
        name: "etcd (Debian)",
        is_installed: |_| {
            process::on_path("etcd")
                .and(process::on_path("etcdctl"))
                .is_some()
        },
        install: |_| debian::install(&["etcd-server", "etcd-client"]),
    },
    Tool {
        name: "etcd (built with Go)",
        is_installed: has_built_etcd,
        install: |tools| etcd_for(tools, None).map(drop),
    },
];

const OPTIONAL_TOOLS: &[Tool] = &[
    Tool {
        name: "iproute2 (Debian)",
        is_installed: |_| process::on_path("ip").is_some(),
        install: |_| debian::install(&["iproute2"]),
    },
    Tool {
        name: "ZooKeeper and kazoo (Debian)",
        is_installed: |_| {
            [
                "/usr/share/zookeeper/bin/zkCli.sh",
                "/usr/lib/python3/dist-packages/kazoo",
            ]
            .iter()
            .all(|path| Path::new(path).exists())
        },
        install: |_| debian::install(&["zookeeper", "python3-kazoo"]),
    },
    Tool {
        name: "Kerberos (Debian)",
        is_installed: |_| {
            ["/usr/sbin/kadmin.local", "/usr/bin/kvno"]
                .iter()
                .all(|path| Path::new(path).exists())
        },
        install: |_| debian::install(&["krb5-kdc", "krb5-admin-server", "krb5-user"]),
    },
    Tool {
        name: "Python clients",
        is_installed: |_| release::python_with("etcd3, consul").is_ok(),
        install: install_python_clients,
    },
    Tool {
        name: "Consul (conda-forge)",
        is_installed: |_| release::consul().is_ok(),
        install: |tools| conda_install(&tools.join("consul"), &format!("consul={CONSUL_VERSION}")),
    },
    Tool {
        name: "SeaweedFS (conda-forge)",
        is_installed: |_| release::seaweedfs().is_ok(),
        install: |tools| conda_install(&tools.join("seaweedfs"), "seaweedfs=4.18"),
    },
];

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let tools = workspace.tools();
    fs::create_dir_all(&tools).with_context(|| format!("cannot create {}", tools.display()))?;
    let has_etcd = || ETCD_RELEASES.iter().any(|tool| (tool.is_installed)(&tools));
    for tool in &ETCD_RELEASES {
        if !options.required_only || !has_etcd() {
            tool.ensure_installed(&tools)?;
        }
    }
    ensure!(
        has_etcd(),
        "cannot install etcd. Put etcd and etcdctl on PATH, or install Go, and run `cargo xtask setup` again."
    );
    if !options.required_only {
        OPTIONAL_TOOLS
            .iter()
            .try_for_each(|tool| tool.ensure_installed(&tools))?;
    }
    Ok(())
}

impl Tool {
    fn ensure_installed(&self, tools: &Path) -> Result<()> {
        let name = self.name;
        if !(self.is_installed)(tools) {
            println!("setup: {name}: installing");
            if let Err(error) = (self.install)(tools) {
                println!("setup: {name}: {error:#}");
            }
        }
        if (self.is_installed)(tools) {
            println!("setup: {name}: available");
        } else {
            ensure!(!is_ci(), "cannot install {name}");
            println!("setup: {name}: NOT AVAILABLE; tests that need it will be skipped");
        }
        Ok(())
    }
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
    execute(Command::new(program).args(flags).arg(prefix).arg(package))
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
    let program = process::on_path("go").unwrap_or_else(|| "/usr/local/go/bin/go".into());
    ensure!(program.is_file(), "Go is not installed");
    let module = TempDir::with_prefix_in(".go-module-", tools)?;
    let go = || {
        let mut command = Command::new(&program);
        command
            .current_dir(&module)
            .env("CGO_ENABLED", "0")
            .envs(arch.map(|arch| ("GOARCH", arch)));
        command
    };
    let package = |module| format!("go.etcd.io/etcd/{module}/v3");
    execute(go().args(["mod", "init", "meridian.invalid/tools"]))?;
    execute(
        go().arg("get")
            .args(ETCD_PROGRAMS.map(|(_, module)| format!("{}@v{ETCD_VERSION}", package(module)))),
    )?;
    create_atomically(tools, &name, |dir| {
        for (name, module) in ETCD_PROGRAMS {
            let flags = [
                "build",
                "-trimpath",
                "-buildvcs=false",
                "-gcflags=all=-dwarf=false",
                "-ldflags=-s -w",
                "-o",
            ];
            execute(go().args(flags).arg(dir.join(name)).arg(package(module)))?;
        }
        Ok(())
    })?;
    Ok(tools.join(name))
}

/// Creates a virtual environment. Use only its `bin/python`: the other scripts in `bin` refer to the temporary
/// path where it was built.
fn install_python_clients(tools: &Path) -> Result<()> {
    create_atomically(tools, "venv", |dir| {
        execute(Command::new("python3").args(["-m", "venv"]).arg(dir))
            .context("cannot create a virtual environment (on Debian, install python3-venv)")?;
        let mut pip = Command::new(dir.join("bin/python"));
        pip.args(["-m", "pip", "install", "--quiet", "--no-input"]);
        execute(pip.arg("--disable-pip-version-check").args(PYTHON_PACKAGES))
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
