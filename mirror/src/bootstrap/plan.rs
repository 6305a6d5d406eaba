//! A bootstrap as a whole: what is asked for, what will be done about it, the doing.
//!
//! Invariant: what can be refused is refused before a byte is downloaded.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use meridian_home::{
    CallError,
    cluster::{Cluster, MemberStatus, is_compacted},
};
use meridian_keyspace::{KeyRange, Revision};

use super::{
    BootstrapError, Commands, LocalMembers, Member, Progress, SnapshotInfo, SnapshotSource, Tool, contents, fetch,
    restore,
    restore::Layout,
    room,
    state::{Files, Phase, State},
};
use crate::{hold, leases::Hold, reserved};

/// A snapshot that was left alone for longer is not gone on with: what happened since takes longer to
/// replay than a new one takes to fetch. A hub keeps its own for as long.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// What is asked for.
#[derive(Clone, Debug)]
pub struct BootstrapOptions {
    /// Where the snapshot is kept.
    pub file: PathBuf,
    /// For how long leases outlive a mirror that is down.
    pub hold: Duration,
    /// The standby's members.
    pub members: Vec<Member>,
    /// Those on this machine; none: commands are told for all.
    pub local: Option<LocalMembers>,
    /// The start of the standby's `--initial-cluster-token`; the snapshot's checksum is appended.
    pub token: String,
    /// The client URLs that the mirror is configured with; used for the members in their order if
    /// there are as many.
    pub client_urls: Vec<String>,
    /// etcd's tool, if not in the search path.
    pub tool: Option<PathBuf>,
    /// Which snapshot.
    pub fetch: Fetch,
}

/// Whether a snapshot is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// Unless an interrupted run has left one that can be used.
    IfNeeded,
    /// In any case.
    Fresh,
    /// Never: the file was made ready on another machine, and copied here.
    Copied,
}

/// What will be done.
pub struct Plan {
    wanted: BootstrapOptions,
    files: Files,
    /// Of an earlier run: gone on with, or removed.
    left: Option<State>,
    epoch: Option<u64>,
    /// The home, as it is now.
    pub home: MemberStatus,
    /// What restores; none when nothing is restored here.
    pub tool: Option<Tool>,
    /// What an earlier run has left, in words.
    pub resume_note: Option<String>,
    /// Directories that will be made.
    pub data_dirs: Vec<PathBuf>,
    /// Of those, the ones that an earlier run has made, and that nobody has used: they are removed first.
    pub replaced: Vec<PathBuf>,
}

/// What was done.
#[derive(Clone, Debug)]
pub struct Bootstrapped {
    /// The snapshot.
    pub ready: SnapshotInfo,
    /// Where it is.
    pub file: PathBuf,
    /// Directories that were made of it.
    pub restored: Vec<PathBuf>,
    /// What is left to run.
    pub commands: Vec<Commands>,
}

impl Bootstrapped {
    /// What to know before the mirror is started, if the home has forgotten meanwhile what follows the
    /// snapshot. A home that does not answer now may have, too.
    pub async fn warning(&self, home: &Cluster) -> Option<String> {
        let revision = self.ready.revision;
        let is_late = matches!(remembers(home, revision).await, Ok(false));
        is_late.then(|| {
            format!(
                "the home has compacted its history past revision {revision} meanwhile: the mirror can go on \
                 only while a hub's log reaches back that far. Start the members and the mirror now; if it asks \
                 for a bootstrap, run this again with --fresh; before that, {}",
                hold::KEEP
            )
        })
    }
}

impl BootstrapOptions {
    /// Looks at the home, the disk and what an earlier run has left. Changes nothing but taking the
    /// file's lock.
    ///
    /// # Errors
    /// Whatever would stop it later.
    pub async fn plan(self, home: &Cluster) -> Result<Plan, BootstrapError> {
        self.layout().check()?;
        let files = Files::take(&self.file).await?;
        let status = home.status().await?;
        let (_, record) = home.get(meridian_revlog::topology::KEY).await?;
        let epoch = record.and_then(|record| {
            serde_json::from_slice::<serde_json::Value>(record.fields().value).ok()?["epoch"]
                .as_u64()
        });
        let mut goes_on = None;
        let mut state = files.load()?;
        let is_ready = state.as_ref().is_some_and(|s| s.phase == Phase::Ready);
        // It may be another than that of an earlier run.
        if self.fetch == Fetch::Copied && (self.file.is_file() || !is_ready) {
            let copied = fetch::adopt(&self.file, status.header.cluster_id).await?;
            state = Some(copied.after(state));
        }
        if state.is_none() && self.file.exists() {
            return Err(BootstrapError::Foreign(self.file));
        }
        let usable = match (&state, self.fetch) {
            (None, _) | (_, Fetch::Fresh) => false,
            (Some(state), Fetch::IfNeeded) => {
                state.epoch == epoch
                    && self.continues(state)
                    && usable(&files, state, home, &status).await?
            }
            (Some(_), Fetch::Copied) => self.is_behind(&files, &status)?,
        };
        if !usable && self.layout().is_part() {
            return Err(BootstrapError::PartialRestore(self.file));
        }
        let (missing, replaced) = self.data_dirs(state.as_ref(), usable)?;
        if let Some(state) = state.as_ref().filter(|_| usable) {
            goes_on = Some(match self.fetch {
                Fetch::Copied => "the snapshot is the one that was copied here".to_owned(),
                Fetch::IfNeeded | Fetch::Fresh => told(&files, state),
            });
        }
        let tool = match self.local {
            Some(_) => Some(Tool::find(self.tool.as_deref(), &status.version).await?),
            None => None,
        };
        // What is replaced leaves the room that it takes.
        room_for(&missing, status.db_size)?;
        Ok(Plan {
            left: state,
            epoch,
            resume_note: goes_on,
            data_dirs: [missing, replaced.clone()].concat(),
            replaced,
            tool,
            home: status,
            files,
            wanted: self,
        })
    }

    /// Whether this run belongs to the earlier one: that was interrupted, or this restores further members
    /// of a cluster that has not started yet.
    fn continues(&self, earlier: &State) -> bool {
        let mut restored = earlier.restored.iter();
        !earlier.is_complete
            || self.layout().is_part()
                && restored.all(|(dir, known)| known.is_as_left(dir).unwrap_or(false))
    }

    /// The cluster token for a snapshot. etcd derives the cluster id from it, so a rebuilt cluster differs
    /// from its predecessor, and members restored from different snapshots reject each other.
    fn token_for(&self, sha256: &str) -> String {
        format!("{}-{sha256:.8}", self.token)
    }

    /// Refuses a copied file that cannot be of this home. Whether the home still has the history from
    /// there on is not asked: the log that a hub keeps may have it, and all members must begin from this.
    fn is_behind(&self, files: &Files, status: &MemberStatus) -> Result<bool, BootstrapError> {
        let revision = revision_of(files.ready(), &files.part())?;
        match revision > status.header.revision {
            true => Err(BootstrapError::Ahead(self.file.clone(), revision)),
            false => Ok(true),
        }
    }

    fn layout(&self) -> Layout<'_> {
        Layout {
            members: &self.members,
            here: self.local.as_ref(),
            token: &self.token,
            client_urls: &self.client_urls,
        }
    }

    /// The directories to make, and those to make again: an earlier run made them of something else. One
    /// that is not ours, or was used since, is refused.
    fn data_dirs(
        &self,
        left: Option<&State>,
        is_usable: bool,
    ) -> Result<(Vec<PathBuf>, Vec<PathBuf>), BootstrapError> {
        let sha256 = left.and_then(|left| left.sha256.as_deref().filter(|_| is_usable));
        let token = &self.token_for(sha256.unwrap_or_default());
        let layout = Layout {
            token,
            ..self.layout()
        };
        let (mut missing, mut replaced) = (Vec::new(), Vec::new());
        for (_, dir) in layout.local() {
            if !dir.exists() {
                missing.push(dir);
                continue;
            }
            let Some(known) = left.and_then(|left| left.restored.get(&dir)) else {
                return Err(BootstrapError::Exists(dir));
            };
            if !known.is_as_left(&dir)? {
                return Err(BootstrapError::Used(dir));
            }
            if !sha256.is_some_and(|sha256| layout.is_made(&dir, known, sha256)) {
                replaced.push(dir);
            }
        }
        Ok((missing, replaced))
    }
}

/// Whether the standby may begin from what an earlier run has left.
async fn usable(
    files: &Files,
    state: &State,
    home: &Cluster,
    status: &MemberStatus,
) -> Result<bool, BootstrapError> {
    if state.cluster_id != status.header.cluster_id || files.idle() > IDLE_MAX {
        return Ok(false);
    }
    let revision = match (state.phase, state.id) {
        (Phase::Downloading, id) => return Ok(id.is_some()),
        (Phase::Whole | Phase::Ready, _) => match revision_of(&files.part(), files.ready()) {
            Ok(revision) => revision,
            Err(BootstrapError::Database(_)) => return Ok(false),
            Err(error) => return Err(error),
        },
    };
    Ok(revision <= status.header.revision && remembers(home, revision).await?)
}

/// Whether the home still has the history from there on.
async fn remembers(home: &Cluster, revision: Revision) -> Result<bool, CallError> {
    let mark = KeyRange::from_wire(reserved::MARK, &[]);
    match home.count(&mark, Some(revision)).await {
        Ok(_) => Ok(true),
        Err(error) if is_compacted(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// That of the first file, or else of the other.
fn revision_of(first: &Path, other: &Path) -> Result<Revision, BootstrapError> {
    let path = if first.is_file() { first } else { other };
    let file = std::fs::File::open(path).map_err(|error| BootstrapError::io(path, error))?;
    Ok(contents::look(file)?.1.revision)
}

fn told(files: &Files, state: &State) -> String {
    let minutes = state.age().as_secs() / 60;
    let what = match state.phase {
        Phase::Downloading => {
            let here = std::fs::metadata(files.part()).map_or(0, |part| part.len());
            format!("{here} of its {} bytes are here", state.size)
        }
        Phase::Whole => "it is here whole".to_owned(),
        Phase::Ready => "it is here and ready".to_owned(),
    };
    format!("goes on with the snapshot that was begun {minutes} minutes ago: {what}")
}

/// Each directory takes the database and a little for its log.
fn room_for(data_dirs: &[PathBuf], db_size: i64) -> Result<(), BootstrapError> {
    let Some(first) = data_dirs.first() else {
        return Ok(());
    };
    let there = first.ancestors().find(|dir| dir.is_dir());
    let there = there.unwrap_or(Path::new("."));
    // A log segment of 64 MB, twice.
    let each = db_size.unsigned_abs() + (128 << 20);
    room::ensure(there, each * data_dirs.len() as u64)
}

impl Plan {
    /// What will be left to run by hand.
    pub fn commands(&self) -> Vec<Commands> {
        let file = self.files.ready();
        let tool = self.tool.as_ref();
        let tool = tool.map_or_else(
            || default_tool(&self.home.version),
            |tool| tool.path.clone(),
        );
        let token = &self.wanted.token_for("CHECKSUM");
        let layout = Layout {
            token,
            ..self.wanted.layout()
        };
        // Those that are not made are made already.
        let restored: Vec<PathBuf> = layout.local().map(|(_, dir)| dir).collect();
        layout.commands(&tool, file, &restored, quota(&self.home))
    }

    /// Does it.
    ///
    /// # Errors
    /// [`BootstrapError`]; it can be run again.
    pub async fn run(
        self,
        snapshots: &dyn SnapshotSource,
        progress: &dyn Progress,
    ) -> Result<Bootstrapped, BootstrapError> {
        let Self {
            wanted,
            files,
            left,
            epoch,
            home,
            tool,
            resume_note: goes_on,
            data_dirs: _,
            replaced,
        } = self;
        let mut state = State::new(None, 0, home.header.cluster_id);
        if let Some(mut left) = left {
            restore::take_back(&files, &mut left, &replaced)?;
            match &goes_on {
                Some(goes_on) => {
                    progress.note(goes_on);
                    state = left;
                }
                None => files.forget()?,
            }
        }
        state.epoch = epoch;
        if wanted.fetch == Fetch::Copied && wanted.file.is_file() {
            files.forget_part()?;
        }
        if let Some(warning) = tool.as_ref().and_then(|tool| tool.warning.as_ref()) {
            progress.note(&format!("warning: {warning}"));
        }
        progress.step("fetching the snapshot");
        let hold = Hold::of(wanted.hold);
        let fetched = fetch::fetch(&files, state, snapshots, hold, progress).await;
        let (mut state, ready) = fetched?;
        let token = &wanted.token_for(&ready.sha256);
        let layout = Layout {
            token,
            ..wanted.layout()
        };
        if let Some(tool) = &tool {
            layout.make(&files, &mut state, tool, progress).await?;
        }
        state.is_complete = true;
        files.save(&state)?;
        let path = tool.map_or_else(|| default_tool(&home.version), |tool| tool.path);
        let restored: Vec<PathBuf> = state.restored.into_keys().collect();
        let commands = layout.commands(&path, files.ready(), &restored, quota(&home));
        Ok(Bootstrapped {
            ready,
            file: wanted.file.clone(),
            restored: layout.local().map(|(_, dir)| dir).collect(),
            commands,
        })
    }
}

/// What the standby's database may grow to: as the home's. One before 3.6 does not tell; etcd suggests
/// no more than 8 GiB, and a home that has outgrown half of that was given more.
fn quota(home: &MemberStatus) -> i64 {
    const USUAL: i64 = 8 << 30;
    home.db_quota.unwrap_or(USUAL.max(home.db_size * 2))
}

fn default_tool(home_version: &str) -> PathBuf {
    let old = home_version.starts_with("3.4.");
    PathBuf::from(if old { "etcdctl" } else { "etcdutl" })
}
