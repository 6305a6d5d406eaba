//! `cargo xtask setup`: installs the programs that tests need. It starts no services.
//!
//! Most go into the workspace and need only their language, see [`languages`]. The rest are Debian packages, which only root can install.
//! In CI, setup fails if a program is missing afterwards. Elsewhere the tests that need it are skipped.

mod debian;
pub(crate) mod languages;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::{
    process::{self, OnTimeout},
    workspace::Workspace,
};

/// The etcd of the packages and of all tests.
const ETCD_VERSION: &str = "3.7.5";

/// `test-all` repeats some tests with these, and with Debian's.
const OLDER_ETCD_VERSIONS: [&str; 2] = ["3.6.18", "3.5.37"];

const NEXTEST_VERSION: &str = "0.9.132";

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
    "grpcio>=1.86,<2",
    "tenacity<10",
    "py-consul==1.9.0",
];

const NACOS_GO_PACKAGE: &str = "github.com/nacos-group/nacos-sdk-go/v2/clients@v2.3.2";
const NACOS_GO_CLIENT: &str = "tests/nacos/clients/client.go";
const NACOS_POM: &str = "tests/nacos/clients/pom.xml";
const SPRING_EXAMPLE: &str = "deploy/examples/spring-cloud";

/// The folder whose `package.json` has the linters for JavaScript and the driver of Chromium.
pub(crate) const NODE_PROJECT: &str = "tests/browser";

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

/// The tests to prepare for. Each value includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tests {
    /// Those of `cargo xtask check`.
    Unit,
    /// Those of `cargo xtask test`.
    Default,
    /// Those of `cargo xtask test-all`, and the campaigns.
    All,
}

/// A program that comes from Debian's packages. `meridian-testkit` looks for it in the same places.
struct SystemTool {
    name: &'static str,
    needed_by: Tests,
    is_installed: fn() -> bool,
    packages: &'static [&'static str],
}

/// A program that setup installs into the workspace, without root.
struct LocalTool {
    name: &'static str,
    needed_by: Tests,
    is_installed: fn(&Workspace) -> bool,
    install: fn(&Workspace) -> Result<()>,
}

const SYSTEM_TOOLS: &[SystemTool] = &[
    SystemTool {
        name: "iproute2",
        needed_by: Tests::Default,
        is_installed: || process::on_path("ip").is_some(),
        packages: &["iproute2"],
    },
    SystemTool {
        name: "ZooKeeper and kazoo",
        needed_by: Tests::Default,
        is_installed: || {
            process::on_path("java").is_some()
                && Path::new("/usr/share/zookeeper/bin/zkCli.sh").exists()
                && Path::new("/usr/lib/python3/dist-packages/kazoo").exists()
        },
        packages: &["zookeeper", "python3-kazoo"],
    },
    SystemTool {
        name: "Chromium",
        needed_by: Tests::Default,
        is_installed: || chromium().is_some(),
        packages: &["chromium"],
    },
    SystemTool {
        name: "Debian's etcd",
        needed_by: Tests::All,
        is_installed: || {
            process::on_path("etcd").is_some() && process::on_path("etcdctl").is_some()
        },
        packages: &["etcd-server", "etcd-client"],
    },
    SystemTool {
        name: "HAProxy",
        needed_by: Tests::All,
        is_installed: || Path::new("/usr/sbin/haproxy").exists(),
        packages: &["haproxy"],
    },
    SystemTool {
        name: "Kerberos",
        needed_by: Tests::All,
        is_installed: || {
            Path::new("/usr/sbin/kadmin.local").exists() && Path::new("/usr/bin/kvno").exists()
        },
        packages: &["krb5-kdc", "krb5-admin-server", "krb5-user"],
    },
];

/// No test runs without those of [`Tests::Unit`].
const LOCAL_TOOLS: &[LocalTool] = &[
    LocalTool {
        name: "etcd",
        needed_by: Tests::Unit,
        is_installed: |workspace| has_etcd(&workspace.tools(), ETCD_VERSION),
        install: |workspace| etcd_for(&workspace.tools(), None).map(drop),
    },
    LocalTool {
        name: "older releases of etcd",
        needed_by: Tests::All,
        is_installed: |workspace| {
            OLDER_ETCD_VERSIONS
                .iter()
                .all(|version| has_etcd(&workspace.tools(), version))
        },
        install: |workspace| {
            OLDER_ETCD_VERSIONS
                .iter()
                .try_for_each(|version| build_etcd(&workspace.tools(), version, None).map(drop))
        },
    },
    LocalTool {
        name: "Porcupine",
        needed_by: Tests::Unit,
        is_installed: has_current_porcupine,
        install: |workspace| {
            let mut go = go(&workspace.root().join("tests/porcupine"))?;
            download(go.args(GO_BUILD).arg(workspace.tools().join("porcupine")))
        },
    },
    LocalTool {
        name: "cargo-nextest",
        needed_by: Tests::Unit,
        is_installed: |workspace| nextest(workspace).exists(),
        install: |workspace| cargo_tool(workspace, "cargo-nextest", NEXTEST_VERSION).map(drop),
    },
    LocalTool {
        name: "Python's clients",
        needed_by: Tests::Default,
        is_installed: |workspace| {
            let mut python = Command::new(workspace.tools().join("venv/bin/python"));
            process::output(python.args(["-c", "import etcd3, consul"])).is_ok()
        },
        install: |workspace| install_python_clients(&workspace.tools(), "venv", &PYTHON_PACKAGES),
    },
    // It needs a newer protobuf than etcd's client.
    LocalTool {
        name: "Nacos' client for Python",
        needed_by: Tests::Default,
        is_installed: |workspace| workspace.tools().join("nacos-python/bin/python").exists(),
        install: |workspace| {
            install_python_clients(
                &workspace.tools(),
                "nacos-python",
                &["nacos-sdk-python==3.2.0"],
            )
        },
    },
    LocalTool {
        name: "Nacos' client for Go",
        needed_by: Tests::All,
        is_installed: |workspace| {
            is_built_from(workspace, "nacos-go/bin/nacos-go", &[NACOS_GO_CLIENT])
        },
        install: |workspace| {
            build_go_client(workspace, NACOS_GO_PACKAGE, NACOS_GO_CLIENT, "nacos-go")
        },
    },
    LocalTool {
        name: "Nacos' client for Node.js",
        needed_by: Tests::All,
        is_installed: |workspace| workspace.tools().join("nacos-node").exists(),
        install: |workspace| {
            languages::NODE.require()?;
            let flags = [
                "install",
                "nacos@2.6.3",
                "--silent",
                "--ignore-scripts",
                "--prefix",
            ];
            create_atomically(&workspace.tools(), "nacos-node", |dir| {
                download(Command::new("npm").args(flags).arg(dir))
            })
        },
    },
    LocalTool {
        name: "Nacos' clients for Java",
        needed_by: Tests::All,
        is_installed: |workspace| {
            is_built_from(workspace, "nacos-java", &[NACOS_POM, SPRING_EXAMPLE])
        },
        install: install_java_clients,
    },
    LocalTool {
        name: "Consul",
        needed_by: Tests::Default,
        is_installed: |workspace| {
            env::var_os("CONSUL_BIN").is_some() || has_program(workspace, "consul", "consul")
        },
        install: |workspace| install_consul(&workspace.tools()),
    },
    LocalTool {
        name: "SeaweedFS",
        needed_by: Tests::All,
        is_installed: |workspace| has_program(workspace, "seaweedfs", "weed"),
        install: |workspace| conda_install(&workspace.tools().join("seaweedfs"), SEAWEEDFS),
    },
];

/// Fails if this machine cannot run `tests`, and says which will be skipped. Takes about a second.
pub(crate) fn check(workspace: &Workspace, tests: Tests) -> Result<()> {
    ensure!(
        cfg!(target_os = "linux"),
        "the tests need Linux. Run them in a virtual machine or a container"
    );
    if !has_etcd(&workspace.tools(), ETCD_VERSION) || !has_current_porcupine(workspace) {
        languages::GO.require()?;
    }
    if let Some(advice) = advice(tests)
        && debian::check_can_install().is_err()
    {
        let names = missing_system_tools(tests).map(|tool| tool.name);
        let names = names.collect::<Vec<_>>().join(", ");
        ensure!(!is_ci(), "this machine lacks {names}. {advice}");
        println!("The tests that need these will be skipped: {names}. {advice}");
    }
    Ok(())
}

/// Installs what `tests` need, as far as this user can.
pub(crate) fn install(workspace: &Workspace, tests: Tests) -> Result<()> {
    let tools = workspace.tools();
    fs::create_dir_all(&tools).with_context(|| format!("cannot create {}", tools.display()))?;
    if debian::check_can_install().is_ok() {
        for tool in missing_system_tools(tests) {
            println!("setup: installing {}", tool.name);
            tolerate_outside_ci(tool.name, debian::install(tool.packages))?;
        }
    }
    for tool in LOCAL_TOOLS.iter().filter(|tool| tool.needed_by <= tests) {
        if (tool.is_installed)(workspace) {
            continue;
        }
        println!("setup: installing {}", tool.name);
        let result = (tool.install)(workspace);
        if tool.needed_by == Tests::Unit {
            result.with_context(|| format!("cannot install {}", tool.name))?;
        } else {
            tolerate_outside_ci(tool.name, result)?;
        }
    }
    Ok(())
}

/// Names the one command that installs the missing programs for which setup needs root.
pub(crate) fn advice(tests: Tests) -> Option<String> {
    let packages: Vec<_> = missing_system_tools(tests)
        .flat_map(|tool| tool.packages)
        .copied()
        .collect();
    (!packages.is_empty()).then(|| {
        format!(
            "On Debian or Ubuntu, run: sudo apt-get install --no-install-recommends {}",
            packages.join(" ")
        )
    })
}

fn missing_system_tools(tests: Tests) -> impl Iterator<Item = &'static SystemTool> {
    let tools = SYSTEM_TOOLS.iter();
    tools.filter(move |tool| tool.needed_by <= tests && !(tool.is_installed)())
}

fn tolerate_outside_ci(name: &str, installed: Result<()>) -> Result<()> {
    match installed.with_context(|| format!("cannot install {name}")) {
        Err(error) if !is_ci() => {
            println!("setup: {error:#}. The tests that need it will be skipped")
        }
        result => result?,
    }
    Ok(())
}

pub(crate) fn is_ci() -> bool {
    env::var_os("CI").is_some_and(|value| value == "true")
}

/// Whether `program` is in PATH, or in the conda environment `prefix`.
fn has_program(workspace: &Workspace, prefix: &str, program: &str) -> bool {
    let installed = workspace.tools().join(prefix).join("bin").join(program);
    installed.is_file() || process::on_path(program).is_some()
}

fn has_current_porcupine(workspace: &Workspace) -> bool {
    is_built_from(workspace, "porcupine", &["tests/porcupine"])
}

/// Whether a tool is newer than these files and directories of the workspace.
fn is_built_from(workspace: &Workspace, tool: &str, sources: &[&str]) -> bool {
    fn modified(path: PathBuf) -> Option<SystemTime> {
        match fs::read_dir(&path) {
            Ok(entries) => entries
                .flatten()
                .filter_map(|entry| modified(entry.path()))
                .max(),
            Err(_) => path.metadata().and_then(|file| file.modified()).ok(),
        }
    }
    let built = modified(workspace.tools().join(tool));
    sources
        .iter()
        .all(|source| modified(workspace.root().join(source)) <= built)
}

/// Fetches the jars of each client of Nacos, and builds a copy of the example.
fn install_java_clients(workspace: &Workspace) -> Result<()> {
    languages::JAVA.require()?;
    languages::MAVEN.require()?;
    let maven = |project: PathBuf, arguments: &[&str]| {
        download(
            Command::new("mvn")
                .args(["--quiet", "--batch-mode", "--file"])
                .arg(project)
                .args(arguments),
        )
    };
    create_atomically(&workspace.tools(), "nacos-java", |dir| {
        for profile in ["java-1", "java-2", "java-3", "dubbo"] {
            let output = format!("-DoutputDirectory={}", dir.join(profile).display());
            maven(
                workspace.root().join(NACOS_POM),
                &["dependency:copy-dependencies", "-P", profile, &output],
            )?;
        }
        execute(
            Command::new("cp")
                .arg("-R")
                .arg(workspace.root().join(SPRING_EXAMPLE))
                .arg(dir),
        )?;
        maven(dir.join("spring-cloud"), &["package"])
    })
}

/// Returns the path that cargo-nextest has after [`install`].
pub(crate) fn nextest(workspace: &Workspace) -> PathBuf {
    tool_path(workspace, "cargo-nextest", NEXTEST_VERSION)
}

fn tool_path(workspace: &Workspace, name: &str, version: &str) -> PathBuf {
    let installed = format!("{name}-{version}/bin/{name}");
    process::on_path(name).unwrap_or(workspace.tools().join(installed))
}

/// Returns the path of a cargo subcommand, and installs it if it is not in PATH.
pub(crate) fn cargo_tool(workspace: &Workspace, name: &str, version: &str) -> Result<PathBuf> {
    let root = workspace.tools().join(format!("{name}-{version}"));
    let program = tool_path(workspace, name, version);
    // conda-forge has a binary; compiling takes minutes.
    if !program.exists() && conda_install(&root, &format!("{name}={version}")).is_err() {
        let mut compile =
            workspace.cargo(["install", name, "--locked", "--debug", "--version", version]);
        compile
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .env("CARGO_INCREMENTAL", "0");
        process::run(compile.arg("--root").arg(&root))
            .with_context(|| format!("cannot install {name}"))?;
    }
    Ok(program)
}

/// Returns the path of a program, and installs its conda-forge package of the same name if it is not in PATH.
pub(crate) fn conda_program(workspace: &Workspace, name: &str, version: &str) -> Result<PathBuf> {
    let program = tool_path(workspace, name, version);
    if !program.exists() {
        let prefix = workspace.tools().join(format!("{name}-{version}"));
        conda_install(&prefix, &format!("{name}={version}"))
            .with_context(|| format!("cannot install {name}; put it in PATH"))?;
    }
    Ok(program)
}

/// Installs the Debian package of each program that is not in PATH.
pub(crate) fn debian_programs(programs: &[(&str, &str)]) -> Result<()> {
    let missing = programs
        .iter()
        .filter(|(program, _)| process::on_path(program).is_none());
    let packages: Vec<_> = missing.map(|(_, package)| *package).collect();
    if packages.is_empty() {
        return Ok(());
    }
    debian::install(&packages)
        .with_context(|| format!("install the packages {}", packages.join(" ")))
}

pub(crate) fn chromium() -> Option<PathBuf> {
    let chosen = env::var_os("CHROMIUM").map(PathBuf::from);
    chosen.or_else(|| process::on_path("chromium"))
}

/// Installs the packages of [`NODE_PROJECT`], unless they are newer than its lock file.
pub(crate) fn node_packages(workspace: &Workspace) -> Result<()> {
    languages::NODE.require()?;
    let project = workspace.root().join(NODE_PROJECT);
    let modified = |name| {
        project
            .join(name)
            .metadata()
            .and_then(|file| file.modified())
            .ok()
    };
    // npm writes this file last.
    if modified("node_modules/.package-lock.json") >= modified("package-lock.json") {
        return Ok(());
    }
    let flags = [
        "ci",
        "--silent",
        "--ignore-scripts",
        "--no-audit",
        "--prefix",
    ];
    download(Command::new("npm").args(flags).arg(project))
}

/// Installs Prometheus, which only the tests of the alerts need.
pub(crate) fn prometheus() -> Result<()> {
    debian_programs(&[("prometheus", "prometheus"), ("promtool", "prometheus")])
}

/// Installs the programs of Kubernetes, including kubeadm and kubectl.
pub(crate) fn kubernetes(workspace: &Workspace) -> Result<()> {
    let prefix = workspace.tools().join("kubernetes");
    if prefix.join("bin/kube-apiserver").is_file() {
        return Ok(());
    }
    conda_install(&prefix, "kubernetes=1.34")
}

/// The conda-forge package of the tests' S3 server.
pub(crate) const SEAWEEDFS: &str = "seaweedfs=4.18";

/// Builds the Go file `source`, which uses etcd's client, as `NAME/bin/NAME` among the tools.
pub(crate) fn build_etcd_client(workspace: &Workspace, source: &str, name: &str) -> Result<()> {
    let package = format!("go.etcd.io/etcd/client/v3@v{ETCD_VERSION}");
    build_go_client(workspace, &package, source, name)
}

fn build_go_client(workspace: &Workspace, package: &str, source: &str, name: &str) -> Result<()> {
    let tools = workspace.tools();
    let module = go_module(&tools, [package.to_owned()])?;
    std::fs::copy(workspace.root().join(source), module.path().join("main.go"))?;
    create_atomically(&tools, name, |dir| {
        execute(
            go(module.path())?
                .args(GO_BUILD)
                .arg(dir.join("bin").join(name)),
        )
    })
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

/// Takes conda-forge's binary, or else compiles the same release.
fn install_consul(tools: &Path) -> Result<()> {
    const MODULE: &str = "github.com/hashicorp/consul";
    if conda_install(&tools.join("consul"), &format!("consul={CONSUL_VERSION}")).is_ok() {
        return Ok(());
    }
    let sources = go_module(tools, [format!("{MODULE}@v{CONSUL_VERSION}")])?;
    create_atomically(tools, "consul", |dir| {
        let mut build = go(sources.path())?;
        execute(build.args(GO_BUILD).arg(dir.join("bin/consul")).arg(MODULE))
    })
}

fn has_etcd(tools: &Path, version: &str) -> bool {
    let dir = tools.join(format!("etcd-{version}"));
    ETCD_PROGRAMS
        .iter()
        .all(|(name, _)| dir.join(name).is_file())
}

/// Returns the directory with etcd's static programs, and builds them if necessary. `arch` is Go's name of a foreign architecture.
pub(crate) fn etcd_for(tools: &Path, arch: Option<&str>) -> Result<PathBuf> {
    build_etcd(tools, ETCD_VERSION, arch)
}

fn build_etcd(tools: &Path, version: &str, arch: Option<&str>) -> Result<PathBuf> {
    let name = arch.map_or(format!("etcd-{version}"), |arch| {
        format!("{arch}-etcd-{version}")
    });
    if arch.map_or(has_etcd(tools, version), |_| tools.join(&name).is_dir()) {
        return Ok(tools.join(name));
    }
    std::fs::create_dir_all(tools)?;
    let package = |module| format!("go.etcd.io/etcd/{module}/v3");
    let packages = ETCD_PROGRAMS.map(|(_, module)| format!("{}@v{version}", package(module)));
    let sources = go_module(tools, packages)?;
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

/// Returns a temporary module that requires `packages`. `go install` refuses them, because they have `replace` directives.
fn go_module(tools: &Path, packages: impl IntoIterator<Item = String>) -> Result<TempDir> {
    let sources = TempDir::with_prefix_in(".go-module-", tools)?;
    execute(go(sources.path())?.args(["mod", "init", "meridian.invalid/tools"]))?;
    download(go(sources.path())?.arg("get").args(packages))?;
    Ok(sources)
}

pub(crate) fn go(module: &Path) -> Result<Command> {
    let program = process::on_path("go").unwrap_or_else(|| "/usr/local/go/bin/go".into());
    ensure!(program.is_file(), "Go is not installed");
    let mut command = Command::new(program);
    command.current_dir(module).env("CGO_ENABLED", "0");
    if env::var_os("GOTOOLCHAIN").is_none() {
        // Some distributions turn this off, and their Go may be too old for etcd.
        command.env("GOTOOLCHAIN", "auto");
    }
    Ok(command)
}

/// Creates a virtual environment. Use only its `bin/python`: the other scripts in `bin` refer to the temporary
/// path where it was built.
fn install_python_clients(tools: &Path, name: &str, packages: &[&str]) -> Result<()> {
    let python = languages::python(tools)?;
    create_atomically(tools, name, |dir| {
        execute(Command::new(python).args(["-m", "venv"]).arg(dir))?;
        let mut pip = Command::new(dir.join("bin/python"));
        pip.args(["-m", "pip", "install", "--quiet", "--no-input"]);
        download(pip.arg("--disable-pip-version-check").args(packages))
    })
}

/// Lets `create` make a directory at a temporary path, then replaces `tools/name` with it.
fn create_atomically(
    tools: &Path,
    name: &str,
    create: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let scratch = TempDir::with_prefix_in(".building-", tools)?;
    let new = scratch.path().join("new");
    let destination = tools.join(name);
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
