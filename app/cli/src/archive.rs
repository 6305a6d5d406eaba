//! Reads a revision from an archive, for `meridian restore` and `meridian init --restore-from`.

pub(crate) mod access;

use anyhow::{Context, Result};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_archive::{Archive, Plan, Target};
use meridian_history::Point;
use meridian_home::cluster::Cluster;
use meridian_standby::bootstrap::Image;

use self::access::ArchivedRules;
use crate::command::{show_note, show_warning};

/// Which state to restore.
#[derive(Args, Default, PartialEq)]
#[group(skip)]
pub(crate) struct Selection {
    /// Restore this revision [default: the newest]
    #[arg(long, value_name = "REVISION", conflicts_with = "to")]
    to_revision: Option<i64>,
    /// Restore the state at a time, such as 2026-03-01T09:30:00Z, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = time)]
    to: Option<Target>,
    /// Restore from revisions that the home has lost. --dry-run lists the branches
    #[arg(long, value_name = "NUMBER")]
    branch: Option<u64>,
    /// Also take users, passwords, logins, tokens and ACLs back, even if that turns authentication off
    #[arg(long)]
    old_users: bool,
}

impl Selection {
    fn target(&self) -> Target {
        let given = self.to_revision.map(Target::Revision).or(self.to);
        given.unwrap_or(Target::Latest)
    }

    /// Shows the progress, and then what was chosen.
    pub(crate) async fn read(&self, archive: &Archive) -> Result<(Plan, Image, ArchivedRules)> {
        let style = ProgressStyle::with_template(
            "reading the archive {wide_bar} {pos}/{len} objects, {eta} left",
        );
        let bar = ProgressBar::new(0).with_style(style.expect("the template is valid"));
        let progress = |done, total| {
            bar.set_length(total);
            bar.set_position(done);
            if bar.is_hidden() && total >= 100 && done % (total / 10) == 0 {
                show_note(&format!("read {done} of {total} objects"));
            }
        };
        let restored = archive.restore(self.target(), self.branch, &progress).await;
        bar.finish_and_clear();
        let (mut plan, mut image) = restored?;
        let archived = if self.old_users {
            ArchivedRules::default()
        } else {
            access::keep_archived(archive, self.branch, &mut plan, &mut image).await?
        };
        let is_enabled =
            (plan.newest_users.as_ref()).is_some_and(|(_, newest)| newest.inventory.enabled);
        if is_enabled && !image.users.inventory.enabled {
            show_warning("--old-users turns authentication off");
        }
        for warning in &plan.warnings {
            show_warning(warning);
        }
        show_note(&format!(
            "{}\nrevision {} has {} keys, {} leases and {} users. It was made at {}",
            plan.contents, plan.revision, plan.keys, plan.leases, plan.users, plan.time
        ));
        Ok((plan, image, archived))
    }

    /// Fails if the plan's settings and CAs may lack the revocation of a certificate.
    pub(crate) fn check_installation(&self, plan: &Plan) -> Result<()> {
        if plan.has_lost_newest_installation && plan.installation.is_some() && !self.old_users {
            return Err(access::lost_newest("list of revoked certificates", plan));
        }
        Ok(())
    }

    /// Adds the revocations that the `site`'s etcd has, and the archive may still lack.
    pub(crate) async fn keep_present_access(
        &self,
        site: &Cluster,
        archived: &ArchivedRules,
        plan: &mut Plan,
        image: &mut Image,
    ) -> Result<()> {
        if self.old_users {
            return Ok(());
        }
        let kept = access::keep_present(site, archived, plan, image).await;
        kept.context("cannot read the present users, tokens and ACLs from this site's etcd. Repeat the command")
    }
}

fn time(text: &str) -> Result<Target, String> {
    match Point::parse(text, meridian_runtime::unix_time())? {
        Point::Time(time_ms) => Ok(Target::Time(time_ms)),
        Point::Ago(age) => Ok(Target::Ago(age)),
        Point::Revision(_) => {
            Err("expected a time or a duration. For a revision, use --to-revision".into())
        }
    }
}
