//! Gives restored data the newest users, tokens and ACLs, so that nobody gets access back (decision 0058).

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use meridian_archive::{AUTH_BUMP, Archive, ArchiveError, LaterStep, Plan};
use meridian_home::cluster::{Cluster, Users};
use meridian_keyspace::{KeyRange, Record, Revision};
use meridian_node::PROTOCOLS;
use meridian_standby::{bootstrap::Image, users::download};
use tokio::time::timeout;

use crate::command::show_warning;

/// A restore must also work while the site's etcd does not.
const SITE_TIMEOUT: Duration = Duration::from_secs(5);

const OLD_USERS: &str = "--old-users, which gives access back to all who had it at that revision";

/// The keys with the access rules at the archive's end, unless that is the restored revision.
#[derive(Default)]
pub(crate) struct ArchivedRules(Option<(Revision, Vec<Record>)>);

/// Takes the access rules from the newest revision that `archive` can restore.
///
/// With a `branch`, the plan shows a history that the home has lost, and not the archive's end.
pub(super) async fn keep_archived(
    archive: &Archive,
    branch: Option<u64>,
    plan: &mut Plan,
    image: &mut Image,
) -> Result<ArchivedRules> {
    ensure!(
        plan.unreadable_end == 0,
        "the archive's newest objects ({}) are damaged or were written with another key, so its newest users, tokens and ACLs \
         are unknown. Use the newest key. If you have no other, add {OLD_USERS}",
        plan.unreadable_end
    );
    if plan.has_lost_newest_users {
        return Err(lost_newest("users", plan));
    }
    let is_branch = branch.is_some();
    let mut archived = None;
    let mut differs = false;
    if let Some((auth_revision, users)) = plan.newest_users.take() {
        differs = replace_users(plan, image, auth_revision, users)?;
    }
    if plan.revision < plan.last_revision || is_branch {
        let prefixes = prefixes(image);
        let newest = archive.newest_keys(&prefixes).await;
        let (revision, records) = newest.context("cannot read the newest tokens and ACLs")?;
        let is_rule = |record: &Record| {
            (prefixes.iter()).any(|prefix| record.key().starts_with(prefix.as_bytes()))
        };
        if revision < plan.last_revision && image.records.iter().chain(&records).any(is_rule) {
            let what = format!("logins, tokens and ACLs, after revision {revision}");
            return Err(lost_newest(&what, plan));
        }
        if revision >= plan.revision || is_branch {
            differs |= keep_deleted(archive, branch, plan, image, &records).await?;
            differs |= replace_rules(plan, image, &records);
            archived = Some((Revision::new(revision), records));
        }
    }
    show_kept(differs);
    Ok(ArchivedRules(archived))
}

/// Returns the error for an archive without the newest state of `what`.
pub(super) fn lost_newest(what: &str, plan: &Plan) -> anyhow::Error {
    let damage: String = (plan.warnings.iter())
        .map(|problem| format!("{problem}; "))
        .collect();
    anyhow!(
        "{damage}the archive lacks the newest {what}, and a restore could undo a revocation. If a node still writes the \
         archive, wait until it has repaired that. Otherwise add {OLD_USERS}"
    )
}

/// Gives data that `newest` lacks the last rules that it has had. Returns whether any differed.
async fn keep_deleted(
    archive: &Archive,
    branch: Option<u64>,
    plan: &mut Plan,
    image: &mut Image,
    newest: &[Record],
) -> Result<bool> {
    let mut differs = false;
    let mut closed = 0;
    for protocol in PROTOCOLS {
        let restored = (Revision::new(plan.revision), &image.records[..]);
        for mut rules in protocol.deleted_rules(restored, newest) {
            let range = KeyRange::prefix(rules.prefix().as_bytes());
            let apply = |step| match step {
                LaterStep::Commit(commit) => rules.apply(commit),
                LaterStep::Keys {
                    revision,
                    records,
                    follows_gap,
                } => closed += rules.resume(revision, records, follows_gap),
            };
            match (archive.visit_after(plan.revision, branch, &range, apply)).await {
                Err(error @ ArchiveError::Damaged(..)) => {
                    plan.warnings.push(error.to_string());
                    closed += rules.resume(Revision::new(plan.last_revision), Vec::new(), true);
                }
                read => read.context("cannot read the last ACLs of deleted data")?,
            }
            differs |= rules.keep_last(&mut image.records);
        }
    }
    plan.warnings.extend(closed_warning(closed));
    Ok(differs)
}

/// Like [`keep_deleted`], for data that was deleted after the archive's end. Its last rules are unknown, as in any other gap.
fn close_deleted_since(
    archived: &ArchivedRules,
    (revision, present): (Revision, &[Record]),
    plan: &Plan,
    image: &mut Image,
) -> bool {
    let mut differs = false;
    let mut closed = 0;
    for protocol in PROTOCOLS {
        let restored = (Revision::new(plan.revision), &image.records[..]);
        for mut rules in protocol.deleted_rules(restored, present) {
            let prefix = rules.prefix().to_owned();
            let own = |records: &[Record]| {
                let own = records
                    .iter()
                    .filter(|record| record.key().starts_with(prefix.as_bytes()));
                own.cloned().collect()
            };
            if let Some((revision, records)) = &archived.0 {
                rules.resume(*revision, own(records), false);
            }
            closed += rules.resume(revision, own(present), true);
            differs |= rules.keep_last(&mut image.records);
        }
    }
    if let Some(warning) = closed_warning(closed) {
        show_warning(&warning);
    }
    differs
}

fn closed_warning(closed: usize) -> Option<String> {
    (closed > 0).then(|| {
        format!("the archive lacks the last ACLs of {closed} deleted nodes, so only the superuser can use them. Set their ACLs again")
    })
}

/// Takes the access rules from the `site`'s own etcd, if it responds and is not behind the archive. An archive that has
/// stalled lacks the latest revocations.
pub(super) async fn keep_present(
    site: &Cluster,
    archived: &ArchivedRules,
    plan: &mut Plan,
    image: &mut Image,
) -> Result<()> {
    let Ok(Ok(header)) = timeout(SITE_TIMEOUT, site.read_index()).await else {
        return Ok(());
    };
    if header.revision.get() < newest_revision(plan) {
        return Ok(());
    }
    let mut differs = false;
    let (auth_revision, users) = download(site).await?;
    if users != image.users {
        let auth_revision = image.auth_revision.max(auth_revision + AUTH_BUMP);
        differs = replace_users(plan, image, auth_revision, users)?;
    }
    let records = read_keys(site, &prefixes(image), header.revision).await?;
    differs |= close_deleted_since(archived, (header.revision, &records), plan, image);
    differs |= replace_rules(plan, image, &records);
    show_kept(differs);
    Ok(())
}

pub(crate) async fn read_keys(
    site: &Cluster,
    prefixes: &[String],
    at: Revision,
) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for prefix in prefixes {
        let mut scan = site.scan(&KeyRange::prefix(prefix.as_bytes()), at);
        while let Some(page) = scan.next_page().await? {
            records.extend(page);
        }
    }
    Ok(records)
}

fn newest_revision(plan: &Plan) -> i64 {
    plan.windows.last().map_or(0, |window| window.last)
}

fn prefixes(image: &Image) -> Vec<String> {
    let of_each = (PROTOCOLS.iter()).map(|protocol| protocol.access_prefixes(&image.records));
    of_each.flatten().collect()
}

/// Returns whether the users have changed. Authentication stays on if the image has it on, because an intruder may have turned it off.
fn replace_users(
    plan: &mut Plan,
    image: &mut Image,
    auth_revision: u64,
    mut users: Users,
) -> Result<bool> {
    users.inventory.enabled |= image.users.inventory.enabled;
    let root = users.inventory.users.get("root");
    ensure!(
        !users.inventory.enabled || root.is_some_and(|roles| roles.contains("root")),
        "authentication was on at that revision, but the newest users have no root, which it needs. Add the user root with \
         the role root, and wait until the archive has it. Otherwise add {OLD_USERS}"
    );
    if users == image.users {
        return Ok(false);
    }
    plan.users = users.inventory.users.len();
    plan.lacks_users = false;
    image.auth_revision = auth_revision;
    image.users = users;
    Ok(true)
}

/// Returns whether any rule differed.
fn replace_rules(plan: &mut Plan, image: &mut Image, newest: &[Record]) -> bool {
    let mut differs = false;
    for protocol in PROTOCOLS {
        differs |= protocol.keep_access(&mut image.records, newest);
    }
    plan.keys = image.records.len();
    differs
}

fn show_kept(differs: bool) {
    if differs {
        show_warning(
            "the restore keeps the newest users, passwords, logins, tokens and ACLs. To restore those of that \
             revision, add --old-users",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn users(is_enabled: bool, names: &[&str]) -> Users {
        let mut users = Users::default();
        users.inventory.enabled = is_enabled;
        for name in names {
            users
                .inventory
                .users
                .insert((*name).to_owned(), ["root".to_owned()].into());
        }
        users
    }

    fn image(users: Users) -> Image {
        Image {
            revision: Revision::new(1),
            records: Vec::new(),
            leases: Vec::new(),
            auth_revision: 1,
            users,
        }
    }

    #[test]
    fn deleted_user_stays_deleted_and_authentication_stays_on() {
        for (was_on, is_on) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut image = image(users(was_on, &["root", "bob"]));
            let newest = users(is_on, &["root"]);
            assert!(replace_users(&mut Plan::default(), &mut image, 2, newest).unwrap());
            assert_eq!(image.users, users(was_on || is_on, &["root"]));
        }
    }

    #[test]
    fn deleted_root_returns_only_on_request() {
        let mut image = image(users(true, &["root", "bob"]));
        let result = replace_users(&mut Plan::default(), &mut image, 2, users(false, &[]));
        assert!(result.unwrap_err().to_string().contains("--old-users"));
    }
}
