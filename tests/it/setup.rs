//! Runs the commands on the pages that set up an installation, and further checks: see `setup.sh`.

use std::{env, path::Path, process::Command, sync::Mutex};

use anyhow::Result;
use meridian_tests::{
    gateway::binary,
    prerequisite::require,
    process::{clean_command, stdout_of},
    release::{Release, tools_dir},
};

fn run(scenario: &str) -> Result<()> {
    // Each scenario has about ten processes, and the default timeouts of an installation.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock();
    if require("network namespaces", check_namespaces())?.is_none() {
        return Ok(());
    }
    let first = [&binary(), &Release::newest()?.etcd].map(|program| program.with_file_name(""));
    let path = env::join_paths(
        first
            .into_iter()
            .chain([tools_dir().join("kubernetes/bin")])
            .chain(env::split_paths(&env::var_os("PATH").unwrap_or_default())),
    )?;
    let mut command: Command = clean_command("bash".as_ref());
    let dir = tempfile::tempdir()?;
    command
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("it/setup.sh"))
        .arg(scenario);
    stdout_of(command.env("PATH", path).current_dir(&dir)).map(drop)
}

/// Fails if this user cannot create the namespaces that `setup.sh` runs in.
fn check_namespaces() -> Result<String> {
    let flags = "--map-current-user --keep-caps --net --mount --pid --fork --mount-proc";
    let mut unshare = Command::new("unshare");
    stdout_of(
        unshare
            .args(flags.split(' '))
            .args(["ip", "link", "set", "lo", "up"]),
    )
}

#[test]
fn readme_works_as_written() -> Result<()> {
    run("readme")
}

#[test]
fn quickstart_works_as_written() -> Result<()> {
    run("quickstart")
}

#[test]
fn config_set_reaches_a_gateway_in_another_region() -> Result<()> {
    run("one_setting")
}

#[test]
fn recover_makes_the_last_site_the_home() -> Result<()> {
    run("one_recovery")
}

#[test]
fn install_guide_works_as_written_and_machines_come_and_go() -> Result<()> {
    run("install")
}

#[test]
fn one_command_restores_all_sites_and_a_new_installation() -> Result<()> {
    run("restore")
}

#[test]
fn installation_comes_back_from_losses() -> Result<()> {
    run("losses")
}

#[test]
fn member_does_not_ask_to_join_while_another_member_joins() -> Result<()> {
    run("second_learner")
}

#[test]
fn sites_find_each_other_after_both_have_changed_their_address() -> Result<()> {
    run("addresses")
}

#[test]
fn secured_cluster_is_adopted_without_a_failed_write() -> Result<()> {
    run("adopt")
}

#[test]
fn adopted_cluster_stays_the_home_through_restarts_of_its_hub() -> Result<()> {
    run("adopt_slowly")
}

#[test]
fn adoption_can_be_undone_from_every_step() -> Result<()> {
    run("go_back")
}

#[test]
fn managed_site_becomes_plain_etcd_after_a_failover() -> Result<()> {
    run("leave_managed")
}

#[test]
fn machine_that_misses_the_end_leaves_plain_etcd_alone() -> Result<()> {
    run("leave_without_a_machine")
}

#[test]
fn end_of_an_adoption_checks_the_quota_and_shuts_silent_hubs_out() -> Result<()> {
    run("leave_unnoticed")
}

#[test]
#[ignore = "needs Kubernetes; run `cargo xtask suite adoption`"]
fn guide_adopts_and_gives_back_the_etcd_of_kubeadm() -> Result<()> {
    run("kubeadm_cluster")
}

#[test]
#[ignore = "needs Patroni; run `cargo xtask suite adoption`"]
fn guide_adopts_and_gives_back_the_etcd_of_patroni() -> Result<()> {
    run("patroni_cluster")
}

#[test]
fn own_ca_and_reusable_tokens_work_for_real_clients() -> Result<()> {
    run("identity")
}

#[test]
fn settings_are_rolled_out_without_a_failed_write_and_can_be_taken_back() -> Result<()> {
    run("settings")
}

#[test]
fn clients_and_machines_lose_their_access_and_the_root_rotates_while_clients_write() -> Result<()> {
    run("access")
}

#[test]
fn revocations_outlast_a_restore_and_the_end_of_the_installation() -> Result<()> {
    run("revocations")
}

#[test]
fn plain_etcd_gets_the_operators_revocation_lists() -> Result<()> {
    run("leave_with_own_lists")
}

#[test]
fn one_command_removes_a_stolen_home_and_replaces_its_secrets() -> Result<()> {
    run("theft")
}
