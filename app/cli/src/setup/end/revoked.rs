//! The part of `meridian leave --all` that keeps revoked certificates from working at plain etcd.

use anyhow::{Result, ensure};
use meridian_installation::{Directory, LockedOut, Machine, Record};
use meridian_node::NodeSpec;
use meridian_runtime::unix_ms;

use crate::command::{show_note, show_warning};

/// Fails if clients would be locked out together with revoked ones, unless the operator `has_agreed`.
pub(super) fn check(
    dir: &Directory,
    spec: &NodeSpec,
    record: &Record,
    me: &Machine,
    has_agreed: bool,
) -> Result<()> {
    let locked_out = find(dir, spec, record, me)?;
    if locked_out.is_empty() {
        return Ok(());
    }
    let mut clients = Vec::from_iter(locked_out.listed);
    if locked_out.has_own_ca {
        clients.push("all clients of your own CA".to_owned());
    }
    let clients = clients.join(", ");
    ensure!(
        has_agreed,
        "plain etcd cannot tell the certificates that you have revoked from those of {clients}. Add --new-credentials to \
         replace all of them, or first give the port a CA and a revocation list of your own (docs/leave.md)"
    );
    show_note(&format!(
        "These need new certificates, because plain etcd could not tell theirs from revoked ones: {clients}."
    ));
    Ok(())
}

/// Writes the new certificates. It reads the final record, so that it also covers a revocation since the [`check`].
pub(super) fn write_credentials(dir: &Directory, spec: &NodeSpec) -> Result<()> {
    let (record, me) = dir.record()?;
    let locked_out = find(dir, spec, &record, &me)?;
    if !locked_out.listed.is_empty() {
        show_warning(&format!(
            "plain etcd refuses the present certificates of {} clients. Give each its new certificate and key from {}",
            locked_out.listed.len(),
            locked_out.write_credentials(dir)?.display()
        ));
    }
    Ok(())
}

/// The operator's own etcd has never accepted the installation's certificates.
fn find(dir: &Directory, spec: &NodeSpec, record: &Record, me: &Machine) -> Result<LockedOut> {
    if me.is_external {
        return Ok(LockedOut::default());
    }
    let mut record = record.clone();
    record.clients = dir.known_clients(record.clone())?;
    Ok(LockedOut::find(dir, &spec.conf, &record, unix_ms()))
}
