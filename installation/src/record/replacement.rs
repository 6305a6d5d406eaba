//! Lets a machine that has lost its disk take the place of its former entry in the record, the installation's list of machines
//! (decision 0043). It does no I/O.
//!
//! The machine joins with a new key, its old name and a reusable token. One change of the record (the installation's list
//! of machines) then removes the old entry and adds the new entry. The caller has checked that the old machine is gone.

use anyhow::{Context, Result, ensure};
use meridian_revlog::Epoch;

use super::{Machine, Record, Role};
use crate::keys::PublicKey;

impl Record {
    /// Returns the hub or witness that `new` replaces: the machine with the same name and role, if the token with this
    /// `hash` is reusable.
    pub(crate) fn predecessor(&self, new: &Machine, hash: &[u8], now: i64) -> Option<&Machine> {
        let token = &self.invitations[self.find_token(new, hash, now)?];
        let may_replace =
            token.is_reusable && new.role != Role::Gateway && self.machine(&new.key).is_none();
        let mut machines = self.machines.iter();
        machines.find(|old| may_replace && old.id() == new.id() && old.role == new.role)
    }

    /// Replaces the machine that has the key `old` with the machine that `admit` adds. `home` is the newest epoch and its home.
    ///
    /// The new machine counts as started, and keeps the seat (the assignment to run a member of the arbiter). So no site is ever
    /// missing from the list, and no other machine has anything to restart. The record's version must be new, and the record must
    /// be discarded after an error.
    pub(crate) fn replace(
        &mut self,
        old: &PublicKey,
        home: Option<(Epoch, String)>,
        admit: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let index = self.machines.iter().position(|machine| machine.key == *old);
        let old = self
            .machines
            .remove(index.context("another machine has taken its place")?);
        let is_whole_site = old.role == Role::Site
            && old.state.has_started
            && self.site(&old.region).next().is_none();
        ensure!(
            !is_whole_site || home.as_ref().is_some_and(|(_, home)| *home != old.region),
            "{} is the home's only machine",
            old.id()
        );
        let ends_arbiter = old.state.in_arbiter && self.arbiter().next().is_none();
        admit(self)?;
        let new = self.machines.last_mut().context("no machine has joined")?;
        new.state.has_started = old.state.has_started;
        new.state.in_arbiter = old.state.in_arbiter;
        let new = new.clone();
        // A site that consisted of only this machine gets a new generation of its cluster, because the old machine may
        // return with the old cluster.
        if is_whole_site && let Some((epoch, _)) = home {
            self.replace_cluster(&new, epoch);
        }
        if ends_arbiter || old.state.founds_arbiter && !self.uses_arbiter_cluster {
            self.replace_arbiter(&new.key, &[]);
        }
        self.add_removed(old);
        Ok(())
    }
}
