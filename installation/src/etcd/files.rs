//! The directory of a managed etcd member, and the operations that replace its data or set it aside.
//!
//! Every change is committed by one rename, so a crash at any point leaves a usable state. Data that may be the last copy
//! of a write is never deleted before an operator has acknowledged it. A *generation* identifies a cluster, and changes
//! when a recovery replaces that cluster.
//!
//! | name | contents |
//! |---|---|
//! | `data` | etcd's data directory. Its file `generation` names the cluster that it belongs to, and `etcd-version` the newest etcd that has run on it |
//! | `next`, `next-saved`, `next-recovered` | a complete replacement for `data`. The name says where the old `data` goes |
//! | `previous` | the last `data` that was replaced |
//! | `before-recovery` | the `data` from whose database the last recovery has created a cluster |
//! | `kept-N` | a replaced `data` that may have the last copy of a write, until an operator acknowledges it |
//! | `permit`, `permit-GENERATION` | allows the member to create the cluster of that generation once |
//! | `others` | the client addresses of the other members, as last seen |
//! | `offered.db`, `restored.db` | a database from `meridian restore`, before and after the node has accepted it |
//! | `work`, `founded`, `trial` | temporary files |

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use meridian_advice::Advice;
use meridian_keyspace::Revision;
use meridian_runtime::address::HostPort;

use super::{api::Etcd, config::Kind};
use crate::disk::Disk;

pub(crate) const DATA: &str = "data";
/// The database within a data directory.
pub(super) const DATABASE: &str = "member/snap/db";
pub(crate) const OFFERED: &str = "offered.db";
pub(crate) const RESTORED: &str = "restored.db";

/// The file with the generation of the cluster that [`RESTORED`] is meant for. The file is missing after `meridian init`.
const RESTORED_FOR: &str = "restored.generation";
const PREVIOUS: &str = "previous";
const BEFORE_RECOVERY: &str = "before-recovery";
const KEPT: [&str; 2] = ["kept-1", "kept-2"];

/// Where the data of a new cluster comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The cluster starts without data. This is for the first home, and for the arbiter.
    Empty,
    /// The home's snapshot. This is for a standby site.
    Snapshot,
    /// The member's own data, whose cluster has lost its quorum.
    OwnData,
    /// Data that the member has set aside earlier. It is used only if the member has no other data.
    SetAside,
    /// The database from `meridian restore`.
    Restored,
}

impl Origin {
    /// The contents of a permit.
    fn stored_name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Snapshot => "Snapshot",
            Self::OwnData => "OwnData",
            Self::SetAside => "SetAside",
            Self::Restored => "Restored",
        }
    }
}

/// Where a replaced data directory goes, which determines what may delete it.
#[derive(Clone, Copy)]
pub(crate) enum Aside {
    /// Any later replacement deletes the directory.
    Previous,
    /// Nothing deletes the directory until an operator has acknowledged it.
    Kept,
    /// Only the next recovery deletes the directory. Its Raft log may end with writes that were committed without this
    /// member learning of the commit.
    BeforeRecovery,
}

impl Aside {
    pub(crate) fn kept_if(keep: bool) -> Self {
        if keep { Self::Kept } else { Self::Previous }
    }

    /// The name that the new data directory has until the old directory has been moved to this place.
    fn next_name(self) -> &'static str {
        match self {
            Self::Previous => "next-saved",
            Self::Kept => "next",
            Self::BeforeRecovery => "next-recovered",
        }
    }
}

/// What is on a member's disk.
#[derive(Default)]
pub(crate) struct Contents {
    /// Whether etcd would continue from `data`. Otherwise etcd would start as a new member.
    pub(crate) has_data: bool,
    /// The generation of `data`.
    pub(crate) generation: i64,
    /// Whether a replacement of `data` was interrupted.
    pub(crate) has_next: bool,
    pub(crate) permit: Option<Origin>,
    pub(crate) others: Vec<HostPort>,
}

/// A readable database file.
pub(crate) struct Database {
    pub(crate) path: PathBuf,
    pub(crate) revision: Revision,
    /// The generation of the data, or `None` if the data has been set aside.
    pub(crate) generation: Option<i64>,
}

/// A member's directory. All methods block.
#[derive(Clone)]
pub(crate) struct MemberFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl MemberFiles {
    /// Refers to the directory of the member of this `kind`. `dir` is the directory of all the machine's members.
    pub(crate) fn new(disk: &Arc<dyn Disk>, dir: &Path, kind: Kind) -> Self {
        Self {
            disk: disk.clone(),
            dir: dir.join(kind.name()),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The database file in the data directory `name`.
    pub(crate) fn database(&self, name: &str) -> PathBuf {
        self.path(name).join(DATABASE)
    }

    /// Fails if a file that decides what happens to the data of a member of `generation` is damaged. The other methods would take
    /// such a file for a missing one, and could then replace the data.
    pub(crate) fn check(&self, generation: i64) -> Result<()> {
        let is_number = |name: &str| self.read(name).parse::<i64>().is_ok();
        let of_data = format!("{DATA}/generation");
        let files = [
            (is_number(&of_data), of_data),
            (is_number(RESTORED_FOR), RESTORED_FOR.to_owned()),
            (self.permit(generation).is_some(), permit_file(generation)),
        ];
        for (is_valid, name) in files {
            ensure!(
                is_valid || !self.exists(&self.path(&name)),
                "{} is damaged. If another machine has the data, move {} away, and the node fetches the data again. Otherwise restore that file from a backup",
                self.path(&name).display(),
                self.dir.display()
            );
        }
        Ok(())
    }

    /// Reads the directory for a member of `generation`.
    pub(crate) fn contents(&self, generation: i64) -> Contents {
        Contents {
            has_data: self.has_raft_log() && self.exists(&self.database(DATA)),
            generation: self.generation(DATA),
            has_next: self.interrupted_replacement().is_some(),
            permit: self.permit(generation),
            others: self.read("others").lines().flat_map(str::parse).collect(),
        }
    }

    /// Returns the member's database. If that is missing or has no write, returns the set-aside database with the highest revision.
    ///
    /// A member sets its data aside to join a cluster, and that cluster may have been lost before the member got the new data.
    pub(crate) fn best_database(&self, etcd: &dyn Etcd) -> Option<Database> {
        let read = |name| {
            let path = self.database(name);
            Some(Database {
                revision: etcd.revision(&path).filter(|at| at.get() > 1)?,
                path,
                generation: if name == DATA {
                    Some(self.generation(DATA))
                } else {
                    None
                },
            })
        };
        let set_aside = KEPT
            .into_iter()
            .chain([PREVIOUS, BEFORE_RECOVERY])
            .filter_map(read);
        read(DATA).or_else(|| set_aside.max_by_key(|database| database.revision))
    }

    /// Writes the permit that allows the member to create the cluster of `generation` once. Does nothing if the member
    /// already has a permit or data for that generation.
    pub(crate) fn grant(&self, origin: Origin, generation: i64) -> Result<()> {
        self.checked(self.disk.create_dir(&self.dir))?;
        let has_data = !self.is_empty() && self.generation(DATA) == generation;
        if has_data || self.permit(generation).is_some() {
            return Ok(());
        }
        self.write(&permit_file(generation), origin.stored_name())
    }

    pub(crate) fn permit(&self, generation: i64) -> Option<Origin> {
        let text = self.read(&permit_file(generation));
        let all = [
            Origin::Empty,
            Origin::Snapshot,
            Origin::OwnData,
            Origin::SetAside,
            Origin::Restored,
        ];
        all.into_iter().find(|origin| origin.stored_name() == text)
    }

    pub(crate) fn drop_permit(&self, generation: i64) -> Result<()> {
        self.remove(&permit_file(generation))
    }

    /// Makes `database` the file from which the cluster of `generation` is restored.
    pub(crate) fn begin_restore(&self, database: &Path, generation: i64) -> Result<()> {
        self.write(RESTORED_FOR, &generation.to_string())?;
        self.rename(database, RESTORED)
    }

    /// Deletes the database from which the cluster of `generation` was restored, unless a repeated command has since
    /// brought another database.
    pub(crate) fn finish_restore(&self, generation: i64) -> Result<()> {
        match self.read(RESTORED_FOR).parse::<i64>() {
            Ok(wanted) if wanted != generation => Ok(()),
            Ok(_) | Err(_) => self.remove(RESTORED),
        }
    }

    /// Lets the member create the cluster of `generation` from the home's data, instead of from a restored database.
    pub(crate) fn cancel_restore(&self, generation: i64) -> Result<()> {
        if self.permit(generation) != Some(Origin::Restored) {
            return Ok(());
        }
        self.finish_restore(generation)?;
        self.write(&permit_file(generation), Origin::Snapshot.stored_name())
    }

    pub(crate) fn save_others(&self, others: &[HostPort]) -> Result<()> {
        let lines = others.iter().map(|address| format!("{address}\n"));
        self.write("others", &lines.collect::<String>())
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.checked(self.disk.remove(&self.path(name)))
    }

    pub(crate) fn rename(&self, from: &Path, to: &str) -> Result<()> {
        self.checked(self.disk.rename(from, &self.path(to)))
    }

    pub(crate) fn kept(&self) -> Vec<PathBuf> {
        let all = KEPT.into_iter().map(|name| self.path(name));
        all.filter(|path| self.exists(path)).collect()
    }

    /// Fails if `data` could not be kept for an operator, because both `kept-N` names are in use.
    pub(crate) fn check_room(&self) -> Result<()> {
        if !self.is_empty() {
            self.free_name()?;
        }
        Ok(())
    }

    /// Renames the kept directories to `previous`, so that the next replacement may delete them.
    pub(crate) fn acknowledge(&self) -> Result<()> {
        self.kept().iter().try_for_each(|kept| {
            self.remove(PREVIOUS)?;
            self.rename(kept, PREVIOUS)
        })
    }

    /// Sets the data aside, and leaves an empty `data` of `generation`. With `keep`, nothing deletes the old data until an
    /// operator has acknowledged it.
    pub(crate) fn clear(&self, generation: i64, keep: bool) -> Result<()> {
        self.set_aside(Aside::kept_if(keep))?;
        self.set_generation(&self.path(DATA), generation)
    }

    /// Replaces `data` with the directory `new`. After the first rename, a restart completes the replacement.
    pub(crate) fn replace(&self, new: &Path, generation: i64, aside: Aside) -> Result<()> {
        self.set_generation(new, generation)?;
        self.rename(new, aside.next_name())?;
        self.finish_replacement()
    }

    pub(crate) fn finish_replacement(&self) -> Result<()> {
        let Some(aside) = self.interrupted_replacement() else {
            return Ok(());
        };
        let next = aside.next_name();
        self.drop_permit(self.generation(next))?;
        self.remove("others")?;
        self.set_aside(aside)?;
        self.rename(&self.path(next), DATA)
    }

    /// The generation of the data directory `name`.
    fn generation(&self, name: &str) -> i64 {
        self.read(&format!("{name}/generation"))
            .parse()
            .unwrap_or(0)
    }

    fn interrupted_replacement(&self) -> Option<Aside> {
        let mut all = [Aside::Kept, Aside::Previous, Aside::BeforeRecovery].into_iter();
        all.find(|aside| self.exists(&self.path(aside.next_name())))
    }

    fn set_aside(&self, aside: Aside) -> Result<()> {
        if self.is_empty() {
            return self.remove(DATA);
        }
        let name = match aside {
            Aside::Previous => PREVIOUS,
            Aside::Kept => self.free_name()?,
            Aside::BeforeRecovery => BEFORE_RECOVERY,
        };
        self.remove(name)?;
        tracing::warn!(dir = %self.path(name).display(), "etcd's data directory set aside");
        self.rename(&self.path(DATA), name)
    }

    fn free_name(&self) -> Result<&'static str> {
        let free = KEPT.into_iter().find(|name| !self.exists(&self.path(name)));
        free.context(format!(
            "two earlier data directories wait for `{}`",
            Advice::LostWritesAcknowledge
        ))
    }

    fn set_generation(&self, data: &Path, generation: i64) -> Result<()> {
        if generation == 0 {
            return Ok(());
        }
        self.checked(self.disk.create_dir(data))?;
        let text = generation.to_string();
        self.checked(self.disk.write(&data.join("generation"), text.as_bytes()))
    }

    fn has_raft_log(&self) -> bool {
        let files = self.disk.list(&self.path("data/member/wal"));
        files
            .iter()
            .any(|file| file.extension().is_some_and(|end| end == "wal"))
    }

    /// Whether there is certainly nothing to preserve.
    fn is_empty(&self) -> bool {
        !self.has_raft_log() && matches!(self.disk.exists(&self.database(DATA)), Ok(false))
    }

    fn exists(&self, path: &Path) -> bool {
        self.disk.exists(path).unwrap_or(false)
    }

    fn read(&self, name: &str) -> String {
        self.disk.read_text(&self.path(name)).unwrap_or_default()
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        self.checked(self.disk.update(&self.path(name), text.as_bytes()))
    }

    fn checked(&self, result: io::Result<()>) -> Result<()> {
        result.with_context(|| format!("cannot use {}", self.dir.display()))
    }
}

fn permit_file(generation: i64) -> String {
    match generation {
        0 => "permit".to_owned(),
        _ => format!("permit-{generation}"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::disk::LocalDisk;

    fn create(files: &MemberFiles, name: &str, text: &str) -> PathBuf {
        for (parent, file) in [("member/wal", "0.wal"), ("member/snap", "db")] {
            fs::create_dir_all(files.path(name).join(parent)).unwrap();
            fs::write(files.path(name).join(parent).join(file), text).unwrap();
        }
        files.path(name)
    }

    #[test]
    fn kept_directories_are_bounded_and_never_replaced() {
        let root = tempfile::tempdir().unwrap();
        let files = MemberFiles::new(&(Arc::new(LocalDisk) as _), root.path(), Kind::Site);
        let read = |name| fs::read_to_string(files.database(name)).unwrap();
        create(&files, "data", "recovered");
        files
            .replace(&create(&files, "new", "0"), 0, Aside::BeforeRecovery)
            .unwrap();
        for (text, keep) in [("1", true), ("2", false), ("3", false), ("4", true)] {
            files
                .replace(&create(&files, "new", text), 0, Aside::kept_if(keep))
                .unwrap();
        }
        assert!(
            files
                .replace(&create(&files, "new", "5"), 0, Aside::Kept)
                .is_err()
        );
        let all = ["kept-1", "previous", "kept-2", "data"].map(read);
        assert_eq!(all, ["0", "2", "3", "4"]);
        files.acknowledge().unwrap();
        files.finish_replacement().unwrap();
        assert_eq!(["kept-1", "data"].map(read), ["4", "5"]);
        assert_eq!(read("before-recovery"), "recovered");
        files.grant(Origin::Empty, 0).unwrap();
        assert_eq!(files.permit(0), None);
    }
}
