//! Installs Debian packages without starting their services.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};

use super::{RETRY_DELAYS, retry};
use crate::process::{self, OnTimeout};

const APT_TIMEOUT: Duration = Duration::from_mins(10);

/// A `policy-rc.d` script. Exit code 101 forbids starting a service.
const POLICY: &str = "#!/bin/sh\n# Created by Meridian's `cargo xtask setup`. Delete it if setup is not running.\nexit 101\n";

pub(super) fn check_can_install() -> Result<()> {
    ensure!(
        process::on_path("apt-get").is_some(),
        "apt-get is not available"
    );
    ensure!(
        rustix::process::geteuid().is_root(),
        "apt-get requires root"
    );
    Ok(())
}

pub(super) fn install(packages: &[&str]) -> Result<()> {
    check_can_install()?;
    for (_, arch) in packages
        .iter()
        .filter_map(|package| package.split_once(':'))
    {
        process::run(Command::new("dpkg").args(["--add-architecture", arch]))?;
    }
    let install = [&["install", "-y", "--no-install-recommends"], packages].concat();
    without_services(Path::new("/usr/sbin/policy-rc.d"), || {
        // On a new machine, the package lists are often missing or outdated.
        apt_get(&install).or_else(|_| {
            retry(&RETRY_DELAYS, || {
                apt_get(&["update"]).and_then(|()| apt_get(&install))
            })
        })
    })
}

fn apt_get(args: &[&str]) -> Result<()> {
    let mut command = Command::new("apt-get");
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        .args(["-qq", "-o", "DPkg::Lock::Timeout=120"]);
    process::run_within(command.args(args), APT_TIMEOUT, OnTimeout::Kill)
}

/// Runs `work` while `policy` forbids starting services. Never modifies a policy that the machine already has.
fn without_services(policy: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    if policy.symlink_metadata().is_ok() && fs::read(policy)? != POLICY.as_bytes() {
        let status = Command::new(policy)
            .args(["etcd", "start"])
            .output()?
            .status;
        ensure!(
            status.code() == Some(101),
            "{} allows services to start. Install the packages manually.",
            policy.display()
        );
        return work();
    }
    fs::write(policy, POLICY)?;
    fs::set_permissions(policy, fs::Permissions::from_mode(0o755))?;
    let result = work();
    fs::remove_file(policy)?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_exists_only_during_the_installation() {
        let dir = tempfile::tempdir().unwrap();
        let policy = dir.path().join("policy-rc.d");
        for was_interrupted in [false, true] {
            if was_interrupted {
                fs::write(&policy, POLICY).unwrap();
            }
            let result = without_services(&policy, || {
                assert_eq!(policy.metadata()?.permissions().mode() & 0o777, 0o755);
                anyhow::bail!("apt-get failed")
            });
            assert_eq!(result.unwrap_err().to_string(), "apt-get failed");
            assert!(!policy.exists());
        }
    }

    #[test]
    fn permissive_policy_of_the_machine_prevents_the_installation() {
        let dir = tempfile::tempdir().unwrap();
        let policy = dir.path().join("policy-rc.d");
        fs::copy("/bin/true", &policy).unwrap();
        assert!(without_services(&policy, || Ok(())).is_err());
        assert!(policy.exists());
    }
}
