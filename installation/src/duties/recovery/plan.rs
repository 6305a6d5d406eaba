//! Decides what an operator's order does, and when it is complete.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use meridian_revlog::{Epoch, topology::clock_epoch};
use meridian_site::Outlook;

use crate::{
    etcd::files::Origin,
    record::{Machine, Record},
};

/// A recovery skips the epochs of about nine failovers that the machines which it cannot reach may have made.
const UNSEEN_EPOCHS: u64 = 90_000;

/// What an operator asks a node to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Order {
    /// Shows what [`Order::Recover`] would do.
    DryRun,
    /// Ends a state that the installation does not leave by itself.
    Recover,
    /// Like [`Order::Recover`], but only if a dry run would still end with this text.
    Confirmed(String),
    /// Makes this site the home, with the database in [`Directory::restore_file`](crate::Directory::restore_file).
    Restore,
}

pub(crate) struct Facts {
    pub(crate) record: Arc<Record>,
    pub(crate) me: Machine,
    /// The machines of all sites including this one, and their answers if they gave one.
    pub(crate) answers: Vec<(Machine, Option<Outlook>)>,
    /// The newest epoch that has started, as far as this hub knows.
    pub(crate) epoch: Epoch,
    /// Whether this site's cluster was restored from a backup, and has not started an epoch since.
    pub(crate) is_restored: bool,
    /// Whether a thief has added a member to the arbiter.
    pub(crate) has_foreign_member: bool,
    pub(crate) is_paused: bool,
    pub(crate) has_only_set_aside_data: bool,
    /// The member's permit to found a cluster, unless it has failed to use it.
    pub(crate) permit: Option<Origin>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Makes this site the home in a new epoch, with a new arbiter. With an origin, it also gets a new cluster.
    TakeOver(Option<Origin>),
    /// Like that, for the working home.
    ReplaceArbiter,
    /// Gives this site a new cluster with the home's data.
    Rebuild,
    /// An earlier command has started that.
    AwaitTakeOver(Epoch),
    AwaitRebuild,
    /// The last recovery has made this site the home, and it still works.
    Nothing,
}

#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) action: Action,
    /// What the operator must know before confirming it.
    pub(crate) notes: Vec<String>,
}

impl Facts {
    /// Whether an automatic failover may be about to make a recovery unnecessary.
    pub(crate) fn may_fail_over(&self) -> bool {
        self.working_home().is_none()
            && !self.is_paused
            && self
                .responding()
                .any(|(_, outlook)| outlook.reaches_arbiter)
    }

    /// An epoch above all that any machine can have.
    pub(crate) fn unused_epoch(&self, now_ms: i64) -> Epoch {
        let known = self.responding().map(|(_, outlook)| outlook.epoch);
        let highest = known.fold(self.epoch.max(self.record.recovery_epoch()), Ord::max);
        Epoch::new(highest.max(clock_epoch(now_ms)).get() + UNSEEN_EPOCHS)
    }

    /// Keeps machines of one site that recover at the same time from choosing the same epoch.
    pub(crate) fn epoch_offset(&self) -> u64 {
        let site = self.record.site(&self.me.region);
        site.take_while(|one| one.key != self.me.key).count() as u64 * 2
    }

    /// One line for each machine.
    pub(crate) fn describe(&self) -> Vec<String> {
        let lines = self.answers.iter().map(|(machine, outlook)| {
            let id = machine.id();
            match outlook.as_ref().map(|outlook| outlook.copy) {
                Some(Some((Epoch::ZERO, revision))) => {
                    format!("{id} has revision {revision} of an unknown epoch")
                }
                Some(Some((epoch, revision))) => {
                    format!("{id} has revision {revision} of epoch {epoch}")
                }
                Some(None) => format!("{id} has no data"),
                None => format!("{id} does not respond"),
            }
        });
        lines.collect()
    }

    pub(crate) fn responding(&self) -> impl Iterator<Item = (&Machine, &Outlook)> {
        let all = self.answers.iter();
        all.filter_map(|(machine, outlook)| Some((machine, outlook.as_ref()?)))
    }

    fn own_site(&self) -> impl Iterator<Item = &Outlook> {
        let own = self
            .responding()
            .filter(|(one, _)| one.region == self.me.region);
        own.map(|(_, outlook)| outlook)
    }

    /// A machine that sees a working home, and that home. Of two homes, it is the newer one.
    fn working_home(&self) -> Option<(&Machine, &str)> {
        let seeing = self
            .responding()
            .filter(|(_, outlook)| outlook.working_home.is_some());
        let (machine, outlook) = seeing.max_by_key(|(_, outlook)| outlook.epoch)?;
        Some((machine, outlook.working_home.as_deref()?))
    }

    /// Lists the selected machines that do not respond.
    fn silent(&self, selects: impl Fn(&Machine) -> bool) -> String {
        let silent = self
            .answers
            .iter()
            .filter(|(one, outlook)| outlook.is_none() && selects(one));
        silent
            .map(|(one, _)| one.id().to_string())
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn left_out(&self, selects: impl Fn(&Machine) -> bool) -> Option<String> {
        let ids = self.silent(selects);
        (!ids.is_empty()).then(|| {
            format!("warning: left out: {ids}. Stop any of them that still runs: it may serve its own clients until it reaches this machine")
        })
    }
}

impl Action {
    /// Describes what the operator confirms.
    pub(crate) fn summary(self, facts: &Facts) -> String {
        let region = &facts.me.region;
        let silent = facts.silent(|_| true);
        match self {
            Self::TakeOver(Some(Origin::SetAside)) => {
                format!("{region} can become the home with old data")
            }
            Self::TakeOver(_) if !silent.is_empty() => {
                format!("{region} can become the home without {silent}")
            }
            Self::TakeOver(_) => format!("{region} can become the home"),
            Self::ReplaceArbiter => "the arbiter can be replaced".to_owned(),
            Self::Rebuild => format!("{region} can become a standby again"),
            Self::AwaitTakeOver(_) => format!("{region} is already becoming the home"),
            Self::AwaitRebuild => format!("{region} is already becoming a standby"),
            Self::Nothing => format!("{region} is the home"),
        }
    }
}

impl From<Action> for Plan {
    fn from(action: Action) -> Self {
        Self {
            action,
            notes: Vec::new(),
        }
    }
}

/// Returns what to do, or why the order is refused.
pub(crate) fn plan(order: &Order, facts: &Facts) -> Result<Plan> {
    let me = &facts.me;
    if *order == Order::Restore {
        ensure!(
            !me.is_external,
            "refused: this site's etcd is external. Restore it with --data-dir"
        );
        return Ok(take_over(
            facts,
            Some(Origin::Restored),
            "the current data is set aside",
        ));
    }
    let has_quorum = facts.own_site().any(|outlook| outlook.has_quorum);
    let last = facts
        .record
        .recovery
        .as_ref()
        .filter(|last| last.home == me.region);
    let is_founding = matches!(
        facts.permit,
        Some(Origin::OwnData | Origin::SetAside | Origin::Restored)
    );
    // Any other unfinished recovery is simply replaced. A hub without a topology record acts only on a new one.
    if let Some(last) =
        last.filter(|last| is_founding && Epoch::ZERO < facts.epoch && facts.epoch < last.epoch)
    {
        return Ok(Action::AwaitTakeOver(last.epoch).into());
    }
    let home = facts.working_home();
    let is_standby = home.is_some_and(|(_, home)| home != me.region);
    // A restored standby replaces a working home only during the pause that the operator has made for the restore.
    if facts.is_restored && (!is_standby || me.is_external && facts.is_paused) {
        let loss = "warning: this site's etcd was restored from a backup. All writes that it lacks are lost";
        return Ok(take_over(facts, None, loss));
    }
    let Some((observer, home)) = home else {
        return replace_home(facts);
    };
    // An arbiter with a quorum is lost too if a thief has left it unable to renew the lease.
    let at_home = || facts.responding().filter(|(one, _)| one.region == home);
    let is_arbiter_lost = facts.has_foreign_member
        || facts.record.has_arbiter
            && at_home().next().is_some()
            && at_home().all(|(_, outlook)| !outlook.reaches_arbiter);
    let is_connected = facts
        .responding()
        .any(|(_, outlook)| outlook.standbys.contains(&me.region));
    let is_stuck = facts.is_restored
        || facts.own_site().any(|outlook| outlook.needs_operator)
        || !has_quorum && !is_connected;
    match is_standby {
        true if is_stuck => rebuild(facts, home),
        true if is_arbiter_lost => bail!(
            "refused: {home} is the home and works, but it cannot use the arbiter. To replace that, run `meridian recover` in {home}"
        ),
        false if is_arbiter_lost => {
            let note =
                "the home works, but the arbiter does not. It is replaced, and no write is lost";
            Ok(Plan {
                action: Action::ReplaceArbiter,
                ..take_over(facts, None, note)
            })
        }
        false if last.is_some_and(|last| last.epoch == facts.epoch) => Ok(Action::Nothing.into()),
        true | false => bail!(
            "refused: {home} is the home, and works as seen from {}. To move it, run `meridian move switchover`",
            observer.id()
        ),
    }
}

/// Checks that this machine is the best one to recover from.
fn replace_home(facts: &Facts) -> Result<Plan> {
    let me = &facts.me;
    let own = facts.responding().find(|(one, _)| one.key == me.key);
    let own = own.map(|(_, own)| own.clone()).unwrap_or_default();
    // The members of a quorum have the same data, although some may answer a moment later than others. And the files
    // of a member that a quorum of its site has left behind count for nothing, so it would send the operator back.
    let is_left_behind = |one: &Machine, outlook: &Outlook| {
        let mut site = facts
            .responding()
            .filter(|(other, _)| other.region == one.region);
        !outlook.has_quorum && site.any(|(_, other)| other.has_quorum && other.copy.is_some())
    };
    let better = facts.responding().filter(|(one, other)| {
        let is_same_quorum = one.region == me.region && own.has_quorum && other.has_quorum;
        !is_left_behind(one, other)
            && !is_same_quorum
            && (is_left_behind(me, &own) || other.copy > own.copy)
    });
    if let Some((other, _)) = better.max_by_key(|(_, other)| (other.copy, other.has_quorum)) {
        bail!(
            "refused: {} has the better copy of the data. Run `meridian recover` there, or stop its node to do without it",
            other.id()
        );
    }
    let Some((_, revision)) = own.copy else {
        bail!(
            "refused: no machine that responds has any data. Start another one, or restore a backup"
        );
    };
    ensure!(
        own.has_quorum || !me.is_external,
        "refused: this site's external etcd has no quorum. Restore its quorum first"
    );
    let (origin, source) = if facts.has_only_set_aside_data {
        (
            Origin::SetAside,
            "this machine has only data that it had set aside, which may be old. Any",
        )
    } else {
        (Origin::OwnData, "any")
    };
    let loss = format!(
        "warning: {source} write after revision {revision} is lost, if there was one. A machine that returns with such writes saves them for review"
    );
    planted!(
        RecoversWithoutANewCluster,
        return Ok(take_over(facts, None, &loss))
    );
    Ok(take_over(facts, (!own.has_quorum).then_some(origin), &loss))
}

fn take_over(facts: &Facts, origin: Option<Origin>, loss: &str) -> Plan {
    let mut notes = vec![loss.to_owned()];
    if origin == Some(Origin::OwnData) {
        notes.push("this machine's data directory stays in etcd/site/before-recovery, in place of that of an earlier recovery. \
             Its Raft log may have the last writes before the failure".to_owned());
    }
    notes.extend(facts.left_out(|_| true));
    if facts.record.has_arbiter {
        notes.push("warning: failover is manual until machines in three regions run".to_owned());
    }
    Plan {
        action: Action::TakeOver(origin),
        notes,
    }
}

fn rebuild(facts: &Facts, home: &str) -> Result<Plan> {
    let region = &facts.me.region;
    ensure!(
        !facts.me.is_external,
        "refused: {home} is the home, and this site's etcd is external. To make it a standby again, run `meridian mirror bootstrap`"
    );
    ensure!(
        !facts.is_paused,
        "refused: repairs are paused. Run `meridian move resume` first"
    );
    if facts.permit == Some(Origin::Snapshot) {
        return Ok(Action::AwaitRebuild.into());
    }
    let mut notes = vec![format!(
        "{home} stays the home. {region} cannot follow it, and gets a new copy. Its machines keep their old data directories"
    )];
    notes.extend(facts.left_out(|one| one.region == *region));
    Ok(Plan {
        action: Action::Rebuild,
        notes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Role, tests::machine};

    fn has(epoch: u64, revision: i64, has_quorum: bool) -> Option<Outlook> {
        Some(Outlook {
            copy: Some((Epoch::new(epoch), revision)),
            has_quorum,
            ..Outlook::default()
        })
    }

    fn sees_home(standby: &str) -> Option<Outlook> {
        Some(Outlook {
            working_home: Some("eu".to_owned()),
            standbys: vec![standby.to_owned()],
            ..Outlook::default()
        })
    }

    #[test]
    fn only_the_best_copy_becomes_the_home_and_only_without_a_working_one() {
        let me = machine("us", "a", Role::Site);
        let sibling = machine("us", "b", Role::Site);
        let other = machine("eu", "a", Role::Site);
        let founds = Ok(Action::TakeOver(Some(Origin::OwnData)));
        for (own, second, answer, expected) in [
            (has(1, 9, false), &other, None, founds),
            (has(1, 9, false), &other, has(1, 9, true), founds),
            (has(2, 9, false), &other, has(1, 20, true), founds),
            (
                has(1, 9, true),
                &sibling,
                has(1, 10, true),
                Ok(Action::TakeOver(None)),
            ),
            (has(1, 9, true), &other, has(1, 10, false), Err("eu/a")),
            (has(1, 20, true), &other, has(2, 9, false), Err("eu/a")),
            (has(1, 9, false), &sibling, has(1, 10, false), Err("us/b")),
            (has(1, 9, false), &sibling, has(1, 9, true), Err("us/b")),
            (
                has(1, 9, true),
                &other,
                sees_home("ap"),
                Err("eu is the home"),
            ),
            (
                has(1, 9, false),
                &other,
                sees_home("us"),
                Err("eu is the home"),
            ),
            (
                has(1, 9, false),
                &other,
                sees_home("ap"),
                Ok(Action::Rebuild),
            ),
            (Some(Outlook::default()), &other, None, Err("any data")),
        ] {
            let facts = Facts {
                record: Arc::default(),
                me: me.clone(),
                answers: vec![(me.clone(), own), (second.clone(), answer)],
                epoch: Epoch::new(1),
                is_restored: false,
                has_foreign_member: false,
                is_paused: false,
                has_only_set_aside_data: false,
                permit: None,
            };
            let found = plan(&Order::Recover, &facts);
            let is_expected = match &found {
                Ok(plan) => expected == Ok(plan.action),
                Err(error) => expected.is_err_and(|text| error.to_string().contains(text)),
            };
            assert!(is_expected, "{found:?} for {:?}", facts.answers);
        }
    }
}
