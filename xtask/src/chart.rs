//! `cargo xtask suite chart`: runs `tests/deploy/chart.sh` without building a release.

use anyhow::{Result, ensure};

use crate::{build, long_test::Binary, process, setup, workspace::Workspace};

/// The directory, a program and the conda-forge package of each tool besides Kubernetes.
const TOOLS: [(&str, &str, &str); 4] = [
    ("helm", "helm", "kubernetes-helm=3"),
    ("aiohttp", "python3", "aiohttp=3"),
    ("coredns", "coredns", "coredns=1"),
    ("seaweedfs", "weed", setup::SEAWEEDFS),
];

pub(crate) fn run(workspace: &Workspace, binary: Binary) -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "this test creates namespaces. Run it as root"
    );
    install_tools(workspace)?;
    let binary = binary.resolve(workspace)?;
    let mut script = workspace.program("bash");
    script.arg("tests/deploy/chart.sh").env_remove("ARTIFACTS");
    process::run(script.env(build::BINARY_VARIABLE, binary))
}

pub(crate) fn install_tools(workspace: &Workspace) -> Result<()> {
    setup::kubernetes(workspace)?;
    for (directory, program, package) in TOOLS {
        let prefix = workspace.tools().join(directory);
        if !prefix.join("bin").join(program).is_file() {
            setup::conda_install(&prefix, package)?;
        }
    }
    setup::build_etcd_client(workspace, "tests/deploy/chart/load.go", "load")
}
