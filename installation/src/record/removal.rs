//! Removes machines from the record, and keeps a removal in force against later records (decision 0042). It does no I/O.
//!
//! The *record* is the installation's list of machines. There are three degrees of removal:
//!
//! 1. `leave` takes the machine out of the list, and revokes its key.
//! 2. `remove` also replaces what the machine's disk still contains: the passwords, and for a hub also etcd's root.
//! 3. `remove` with `is_stolen` also revokes the tokens that the machine may know. Unless the machine is a witness, it
//!    starts a rotation of the clients' root too.
//!
//! A removal must be final. But a hub that was off during the removal of another hub still trusts the removed hub, and
//! passes its records on. So the removal of a hub adds a random id to the record, which the removed hub never learns.
//! `check_successor` refuses a later record without that id, and the hubs that have missed the removal are suspended.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use meridian_advice::Advice;
use meridian_revlog::{Epoch, topology::epoch_max};
use serde::{Deserialize, Serialize};

use super::{Grant, Machine, Record, Role, Rotations};
use crate::keys::{Key, PublicKey};

/// With about 400 bytes for each machine, this limit keeps the record below etcd's request limit.
pub(super) const REMOVED_MAX: usize = 1_000;

/// The limit on the former gateways that no operator has removed. Autoscalers, and the thieves of their tokens, can create
/// any number of them.
const FORMER_GATEWAYS_MAX: usize = 128;

/// The limit on the stored ids of removals. A machine that has missed more removals of hubs than this accepts no later record.
const REMOVAL_IDS_MAX: usize = 200;
const REVOKED_TOKENS_MAX: usize = 200;

/// How far a version may be ahead of the clock: a thousand years. The limit moves with the clock, so a thief can never use
/// up the last valid version.
pub(crate) const FUTURE_MS_MAX: i64 = 1_000 * 365 * 86_400_000;

/// The removal of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    #[serde(rename = "key")]
    pub(crate) key: PublicKey,
    #[serde(rename = "is_stolen")]
    pub(crate) is_stolen: bool,
}

/// Why a machine is no longer part of its installation.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Departure {
    /// The machine has left, or an operator has removed it.
    #[error(
        "this machine was removed from the installation. To use it again, join with an empty directory"
    )]
    #[serde(rename = "removed")]
    Removed,
    /// A recovery has started from a record without the machine. The value is the directory of the machine's etcd members.
    #[error(
        "this machine was removed by a recovery on a machine that did not know it. Keep {}, which may have the last copy \
         of acknowledged writes, and join with another --dir",
        .0.display()
    )]
    #[serde(rename = "left_out")]
    LeftOut(PathBuf),
    /// The machine has left because of `site.size`, or is a transient gateway that is about to join at a new address.
    #[error(
        "this machine has left the installation, because its site had more machines than site.size. To let it join again, \
         start it with a token"
    )]
    #[serde(rename = "surplus")]
    Surplus,
    /// `meridian leave --all` has ended the installation, and has kept the cluster of the machine's site.
    #[error(
        "the installation has ended, and this machine's site has left plain etcd behind. `{leave_all}` shows how to use that", leave_all = Advice::LeaveAll
    )]
    #[serde(rename = "ended")]
    Ended,
}

/// Why a record must not replace an earlier record.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidSuccessor {
    #[error("its versions or epochs are implausible")]
    Implausible,
    #[error("it {0}. Upgrade this machine")]
    Format(#[from] meridian_format::FormatError),
    #[error("it lacks the removal of a hub, which may have made it")]
    LacksRemoval,
    #[error("it follows a recovery on {0}, which was removed")]
    RecoveredOnRemoved(String),
    #[error("it lacks the removal of a hub, and none of the remaining ones has made its recovery")]
    RecoveredElsewhere,
}

/// Proves on which machine an operator has run `meridian recover`, however often the record has changed since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryAuthor {
    #[serde(rename = "key")]
    key: PublicKey,
    #[serde(rename = "signature")]
    signature: String,
}

impl RecoveryAuthor {
    pub(crate) fn sign(key: &Key, epoch: Epoch) -> Result<Self> {
        Ok(Self {
            key: key.public(),
            signature: key.sign(&recovery_message(epoch))?,
        })
    }
}

fn recovery_message(epoch: Epoch) -> Vec<u8> {
    format!("recovery 1\0{epoch}").into_bytes()
}

impl Machine {
    /// Whether other machines trust this machine. `missed` has the removals that they enforce although the record lacks them.
    pub(crate) fn is_trusted(&self, missed: &[Removal]) -> bool {
        self.state.suspended_in.is_none() && !self.is_among(missed)
    }

    fn runs_site(&self, region: &str) -> bool {
        self.role == Role::Site && self.region == region && self.state.has_started
    }

    pub(crate) fn is_among(&self, removals: &[Removal]) -> bool {
        removals.iter().any(|removal| removal.key == self.key)
    }
}

impl Record {
    /// Returns the former machines whose keys can never join again.
    pub(crate) fn revoked(&self) -> impl Iterator<Item = &Machine> {
        let former = self.removed.iter();
        former.filter(|old| !old.state.is_dropped || old.state.is_locked_out)
    }

    pub(crate) fn has_revoked(&self, key: &PublicKey) -> bool {
        self.revoked().any(|old| old.key == *key)
    }

    pub(crate) fn removals(&self) -> impl Iterator<Item = Removal> {
        self.revoked().map(|old| Removal {
            key: old.key.clone(),
            is_stolen: old.state.is_stolen,
        })
    }

    /// Whether `removal` has to be repeated, because this record lists the machine. A recovery from an outdated record
    /// brings machines back.
    pub(crate) fn has_missed(&self, removal: &Removal) -> bool {
        self.machine(&removal.key).is_some()
    }

    /// Returns the removals for the name `id`.
    ///
    /// They concern the machine that has the name, or else the last former machines that had it. With `is_former`, they
    /// concern all former machines that had the name.
    pub(crate) fn removals_of(
        &self,
        id: &str,
        is_former: bool,
        is_stolen: bool,
    ) -> Result<Vec<Removal>> {
        let has_id = |machine: &&Machine| machine.id().to_string() == id;
        let mut named: Vec<_> = self.removed.iter().filter(has_id).collect();
        if is_former {
            ensure!(
                !named.is_empty(),
                "no machine named {id} has left or was removed. Omit --former"
            );
        } else if let Some(current) = self.machines.iter().find(has_id) {
            named = vec![current];
        } else {
            let last = named.last().with_context(|| {
                format!(
                    "there is no machine {id}. `{}` lists them as REGION/NAME",
                    Advice::Status
                )
            })?;
            // Take only the machines with the role of the last one. Whoever has a gateway's token can choose the name of a
            // former hub.
            let role = last.role;
            named.retain(|old| old.role == role);
        }
        let removal = |machine: &Machine| Removal {
            key: machine.key.clone(),
            is_stolen,
        };
        Ok(named.into_iter().map(removal).collect())
    }

    /// Returns the former machines named `id` that are not marked as stolen, and whose access the removal of a stolen
    /// machine with `role` does not end.
    ///
    /// The thief of such a machine may have joined again under the same name with another role.
    pub fn unrevoked_namesakes(&self, id: &str, role: Role) -> impl Iterator<Item = &Machine> {
        self.removed.iter().filter(move |old| {
            let had_more = old.role == Role::Site || old.role != role && role != Role::Site;
            old.id().to_string() == id && !old.state.is_stolen && had_more
        })
    }

    /// Takes the machine that has `key` out of the list, if it is there. `home` is the home's region.
    /// The record's version must be new.
    pub(crate) fn leave(&mut self, key: &PublicKey, home: Option<&str>) -> Result<()> {
        let Some(index) = self.machines.iter().position(|machine| machine.key == *key) else {
            return Ok(());
        };
        let old = self.machines.remove(index);
        let id = old.id();
        let sites: Vec<_> = self.hubs().iter().map(|hub| hub.region.clone()).collect();
        if old.role == Role::Site && old.state.has_started && !sites.contains(&old.region) {
            ensure!(
                !sites.is_empty(),
                "{id} is the last hub. To end the installation and keep its etcd cluster, run `{}`",
                Advice::LeaveAll
            );
            ensure!(
                home.is_some_and(|home| home != old.region),
                "{id} is the last hub of the home. Run `{}` first",
                Advice::SwitchoverTo(&"REGION")
            );
            if self.first == old.region {
                self.first.clone_from(&sites[0]);
            }
        }
        // Restart the arbiter's members, because etcd checks the revocation list only for new connections. Otherwise the
        // thief of a witness's token could leave and keep its access to the arbiter, while the status lists nothing to
        // remove.
        if old.role == Role::Witness {
            self.arbiter_restart = self.version;
        }
        // Create a new arbiter if this machine had the last member. Also do so if this machine was to create an arbiter that
        // is not in use yet, because that arbiter may never have been created.
        let ends_arbiter = old.state.in_arbiter && self.arbiter().next().is_none();
        if ends_arbiter || old.state.founds_arbiter && !self.uses_arbiter_cluster {
            self.replace_arbiter(key, &[]);
        } else {
            self.fill_arbiter(key);
        }
        self.add_removed(old);
        Ok(())
    }

    /// Removes the tokens, the arbiter, and all machines except the machines that run the site in `region`.
    pub(crate) fn keep_only(&mut self, region: &str) -> Result<()> {
        let founder = self
            .site(region)
            .next()
            .context("the site has no machine")?;
        let founder = founder.key.clone();
        let has_seats = self.machines.iter().any(|machine| machine.state.in_arbiter);
        let is_other = |machine: &mut Machine| !machine.runs_site(region);
        let others: Vec<_> = self.machines.extract_if(.., is_other).collect();
        for old in others {
            self.add_removed(old);
        }
        self.invitations.clear();
        region.clone_into(&mut self.first);
        self.abandon_bucket();
        // This only takes away the seats (the assignments to run a member of the arbiter). One region cannot have an arbiter, so no
        // new arbiter is created.
        if has_seats {
            self.replace_arbiter(&founder, &[]);
        }
        Ok(())
    }

    /// Ends an installation that has only one site left.
    pub(crate) fn end(&mut self) -> Result<()> {
        ensure!(
            self.is_one_site(),
            "the installation still has other machines than those of this site"
        );
        self.has_ended = true;
        Ok(())
    }

    fn is_one_site(&self) -> bool {
        self.machines
            .iter()
            .all(|machine| machine.runs_site(&self.first))
    }

    /// Revokes the key of a machine that has been taken out of the list.
    pub(super) fn add_removed(&mut self, old: Machine) {
        // A hub may have created tokens with which it could return, so revoke all single-use tokens. Reusable tokens are
        // revoked only if the hub was stolen.
        if old.role == Role::Site {
            self.invitations.retain(|token| token.is_reusable);
        }
        if let Some(index) = self.surplus_entry() {
            let forgotten = self.removed.remove(index);
            if forgotten.role == Role::Gateway && !forgotten.state.is_stolen {
                self.forgotten_gateways.insert(forgotten.region, false);
            }
        }
        self.removed.push(Machine {
            grant: Grant::default(),
            ..old
        });
    }

    /// Returns the index of the removed machine that has to make room for another entry, or `None` if there is still room.
    fn surplus_entry(&self) -> Option<usize> {
        // Drop the least dangerous entry. Whoever has a reusable token must not be able to push a more dangerous key out
        // of etcd's revocation list.
        let harm = |machine: &Machine| match machine.role {
            Role::Gateway => (0, machine.state.is_locked_out),
            Role::Witness => (1, machine.state.is_locked_out),
            Role::Site => (2, machine.state.is_locked_out),
        };
        let gateways = self
            .removed
            .iter()
            .filter(|machine| harm(machine) == (0, false));
        let is_full = gateways.count() >= FORMER_GATEWAYS_MAX || self.removed.len() >= REMOVED_MAX;
        if !is_full {
            return None;
        }
        (0..self.removed.len()).min_by_key(|at| harm(&self.removed[*at]))
    }

    /// Returns the region in the name `id`, if a gateway there may have had that name although its entry is no longer in
    /// the record.
    pub(crate) fn region_of_forgotten<'a>(&self, id: &'a str) -> Option<&'a str> {
        let (region, _) = id.split_once('/')?;
        let has_forgotten = self.forgotten_gateways.contains_key(region);
        has_forgotten.then_some(region)
    }

    /// Ends all access of the former gateways of `region` whose entries are no longer in the record, as if those gateways
    /// were stolen.
    ///
    /// Their keys cannot be revoked, but are worthless without a token. The call can be repeated. The record's version must be new.
    pub(crate) fn remove_forgotten(&mut self, region: &str) -> Result<()> {
        if self.forgotten_gateways.insert(region.to_owned(), true) == Some(true) {
            return Ok(());
        }
        self.revoke_tokens_known_to(Role::Gateway, region);
        self.discard_next_root();
        self.rotate_root()
    }

    /// Revokes a `token`, and removes the present and former gateways that have joined with it as stolen. The record's
    /// version must be new.
    ///
    /// Machines with other roles stay, because their removal has to check what it does to a quorum.
    pub(crate) fn remove_gateways_of(&mut self, token: &str) -> Result<()> {
        let joined = (self.machines.iter().chain(&self.removed))
            .filter(|machine| machine.token == token)
            .collect::<Vec<_>>();
        let is_known = !joined.is_empty()
            || self.invitations.iter().any(|valid| valid.id() == token)
            || self.revoked_tokens.iter().any(|revoked| revoked == token);
        ensure!(
            is_known && !token.is_empty(),
            "--token: no token has this id. `{}` shows the valid ones",
            Advice::TokenList
        );
        let gateways = joined
            .iter()
            .filter(|machine| machine.role == Role::Gateway);
        let removal = |gateway: &&Machine| Removal {
            key: gateway.key.clone(),
            is_stolen: true,
        };
        let removals: Vec<_> = gateways.map(removal).collect();
        self.revoke_tokens(&[token.to_owned()]);
        self.remove(&removals, None, &[])
    }

    /// Like [`Self::leave`], and also ends the access that a machine keeps when it only leaves. The record's version must be new.
    ///
    /// `home` is the newest epoch and its home. `running` has the hubs that are about to get this record.
    pub(crate) fn remove(
        &mut self,
        removals: &[Removal],
        home: Option<(Epoch, &str)>,
        running: &[PublicKey],
    ) -> Result<()> {
        // If a former machine is removed as stolen, the forgotten gateways of its region are suspect too. Such a gateway
        // may have taken the former machine's name.
        let is_suspect = |old: &&Machine| {
            let mut stolen = removals.iter().filter(|removal| removal.is_stolen);
            stolen.any(|removal| removal.key == old.key)
        };
        let suspect = self.removed.iter().find(is_suspect);
        let suspect_region = suspect.map(|old| old.region.clone());
        for removal in removals {
            self.leave(&removal.key, home.map(|(_, region)| region))?;
        }
        let mut ended = Vec::new();
        for old in &mut self.removed {
            let Some(removal) = removals.iter().find(|removal| removal.key == old.key) else {
                continue;
            };
            if !old.state.is_locked_out || removal.is_stolen && !old.state.is_stolen {
                old.state.is_locked_out = true;
                old.state.is_stolen |= removal.is_stolen;
                ended.push(old.clone());
            }
        }
        for old in &ended {
            self.end_access(old);
        }
        let has_hub = ended.iter().any(|old| old.role == Role::Site);
        if has_hub {
            self.shut_out_hub(home.map_or(Epoch::ZERO, |(epoch, _)| epoch), running)?;
        }
        // A stolen hub or gateway calls for a new root, because clients accept the thief's certificates until they have a
        // new root.
        let needs_root = ended
            .iter()
            .any(|old| old.state.is_stolen && old.role != Role::Witness);
        if needs_root || has_hub {
            self.discard_next_root();
        }
        if needs_root {
            self.rotate_root()?;
        } else if has_hub {
            self.replace_etcd_root()?;
        }
        match suspect_region {
            Some(region) if self.forgotten_gateways.contains_key(&region) => {
                self.remove_forgotten(&region)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Cancels a rotation in progress, because the removed machine has the key of the next root, or a certificate under that root.
    fn discard_next_root(&mut self) {
        self.authorities.next = None;
        self.authorities.next_endorsement.clear();
    }

    /// Ends the access that is specific to one removed machine.
    fn end_access(&mut self, old: &Machine) {
        self.access_version = self.version;
        let is_own = |hub: &Option<PublicKey>| hub.as_ref() == Some(&old.key);
        match old.role {
            Role::Witness => self.arbiter_restart = self.version,
            Role::Gateway => self.rotations.frontend_password = self.version,
            Role::Site if old.state.is_stolen => {
                self.client_cas.retain(|ca| !is_own(&ca.hub));
                self.drop_orphaned_clients();
            }
            Role::Site => {
                for ca in &mut self.client_cas {
                    ca.is_closed |= ca.is_listed() && is_own(&ca.hub);
                }
            }
        }
        if old.state.is_stolen {
            self.revoke_tokens_known_to(old.role, &old.region);
            // The forgotten gateways had nothing but these tokens and certificates under the old root, so their access ends too.
            for (region, is_ended) in &mut self.forgotten_gateways {
                *is_ended |=
                    old.role == Role::Site || old.role == Role::Gateway && old.region == *region;
            }
        }
    }

    /// Revokes the tokens that a machine with this `role` and `region` may know.
    ///
    /// A hub may have created any token. Another machine may have kept the reusable token with which it has joined.
    fn revoke_tokens_known_to(&mut self, role: Role, region: &str) {
        let known = self.invitations.iter().filter(|token| {
            role == Role::Site || token.is_reusable && token.role == role && token.region == region
        });
        let ids: Vec<_> = known.map(|token| token.id()).collect();
        self.revoke_tokens(&ids);
    }

    /// Calls for new passwords, adds a random id for the removal of a hub, and suspends the hubs that are not `running`.
    fn shut_out_hub(&mut self, epoch: Epoch, running: &[PublicKey]) -> Result<()> {
        self.rotations.hub_password = self.version;
        self.rotations.frontend_password = self.version;
        let mut id = [0; 8];
        aws_lc_rs::rand::fill(&mut id).context("the system has no random numbers")?;
        self.removal_ids.push(u64::from_be_bytes(id));
        let excess = self.removal_ids.len().saturating_sub(REMOVAL_IDS_MAX);
        self.removal_ids.drain(..excess);
        planted!(TrustsAHubThatWasOff, return Ok(()));
        self.suspend(epoch, |key| !running.contains(key));
        Ok(())
    }

    /// Suspends the selected hubs. See [`MachineState::suspended_in`](super::MachineState::suspended_in).
    pub(crate) fn suspend(&mut self, epoch: Epoch, selects: impl Fn(&PublicKey) -> bool) {
        for machine in &mut self.machines {
            if machine.role == Role::Site && selects(&machine.key) {
                machine.state.suspended_in.get_or_insert(epoch);
            }
        }
    }

    /// Ends the suspension of the hub that has `key`.
    pub(crate) fn resume(&mut self, key: &PublicKey) {
        if let Some(hub) = self.machines.iter_mut().find(|machine| machine.key == *key) {
            hub.state.suspended_in = None;
        }
    }

    /// Revokes the tokens with these `ids`. Ids of tokens that are no longer valid are ignored.
    pub(crate) fn revoke_tokens(&mut self, ids: &[String]) {
        let revoked = self
            .invitations
            .extract_if(.., |token| ids.contains(&token.id()));
        let revoked: Vec<_> = revoked.map(|token| token.id()).collect();
        // Restart the arbiter's members if a former witness has used one of these tokens. A witness that another witness
        // has replaced still has its connections to the arbiter.
        let has_used = |old: &Machine| old.role == Role::Witness && revoked.contains(&old.token);
        if self.removed.iter().any(has_used) {
            self.arbiter_restart = self.version;
        }
        self.revoked_tokens.extend(revoked);
        let excess = self.revoked_tokens.len().saturating_sub(REVOKED_TOKENS_MAX);
        self.revoked_tokens.drain(..excess);
    }

    /// Fails if a machine that has this record, and enforces the `missed` removals, must not replace this record with `new`.
    ///
    /// A hub that has missed a removal accepts anything from the removed hub, and passes it on. So `new` must have the id
    /// of the last removal, unless an operator has since run a recovery on one of the remaining hubs.
    pub(crate) fn check_successor(
        &self,
        new: &Self,
        missed: &[Removal],
        now: i64,
    ) -> Result<(), InvalidSuccessor> {
        new.check_format()?;
        let ends_too_early = new.has_ended && !new.is_one_site();
        if !new.has_usable_counters(now) || new.format < self.format || ends_too_early {
            return Err(InvalidSuccessor::Implausible);
        }
        planted!(AdoptsAnyNewerRecord, return Ok(()));
        let knows_removal = self
            .removal_ids
            .last()
            .is_none_or(|id| new.removal_ids.contains(id));
        if new.recovery_epoch() == self.recovery_epoch() {
            return if knows_removal {
                Ok(())
            } else {
                Err(InvalidSuccessor::LacksRemoval)
            };
        }
        let author = new.recovered_by.as_ref();
        let mut former = self.removed.iter().chain(
            self.machines
                .iter()
                .filter(|machine| machine.is_among(missed)),
        );
        if let Some(old) = former.find(|old| author.is_some_and(|author| author.key == old.key)) {
            return Err(InvalidSuccessor::RecoveredOnRemoved(old.id().to_string()));
        }
        let lacks_hub = self.hubs().iter().any(|hub| hub.is_among(missed));
        if knows_removal && !lacks_hub
            || self.accepts_recovery(new.recovery_epoch(), author, missed)
        {
            Ok(())
        } else {
            Err(InvalidSuccessor::RecoveredElsewhere)
        }
    }

    /// Whether a recovery is later than this record's last recovery, and was signed by a hub of this record that is not
    /// among `missed`.
    pub(crate) fn accepts_recovery(
        &self,
        epoch: Epoch,
        author: Option<&RecoveryAuthor>,
        missed: &[Removal],
    ) -> bool {
        author.is_some_and(|RecoveryAuthor { key, signature }| {
            let hub = self
                .machine(key)
                .filter(|machine| machine.role == Role::Site);
            epoch > self.recovery_epoch()
                && hub.is_some_and(|hub| !hub.is_among(missed))
                && key.has_signed(&recovery_message(epoch), signature)
        })
    }

    /// Whether a change at `now` or soon afterwards can exceed every counter of this record. A thief could otherwise block
    /// all later changes with a huge value.
    pub(crate) fn has_usable_counters(&self, now: i64) -> bool {
        planted!(AcceptsAnyVersion, return true);
        let Rotations {
            hub_password,
            frontend_password,
            archive_key,
        } = self.rotations;
        let versions = [
            self.access_version,
            self.site_restart,
            self.arbiter_restart,
            self.arbiter_generation,
            self.bucket.as_ref().map_or(0, |bucket| bucket.generation),
            hub_password,
            frontend_password,
            archive_key,
        ];
        let generations = self.site_generations.values().flat_map(|all| all.keys());
        let mut earlier = versions.iter().chain(generations);
        self.version < now + FUTURE_MS_MAX
            && earlier.all(|version| *version <= self.version)
            && self.recovery_epoch() <= epoch_max(now)
    }
}
