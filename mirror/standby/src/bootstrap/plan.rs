//! Plans and runs a bootstrap, which creates a standby from a snapshot of the home.
//!
//! [`BootstrapOptions::plan`] finds most problems before anything is downloaded, and decides whether the snapshot of an earlier run
//! can be reused. [`Plan::run`] then takes these steps:
//!
//! 1. Download the snapshot.
//! 2. Add the *hold* to its leases: extra TTL, so that they do not expire on the standby while the mirror is down.
//! 3. Restore the data directories of the members on this machine.
//!
//! Each completed step is recorded in a state file, so an interrupted run continues where it stopped. All members of a standby must
//! be restored from the same snapshot.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use meridian_home::{
    CallError,
    cluster::{Cluster, MemberStatus, is_compacted},
};
use meridian_keyspace::Revision;
use meridian_revlog::{Epoch, topology};
use meridian_runtime::unix_secs;

use super::{
    download::{BootstrapProgress, SnapshotSource, blocking, download_snapshot},
    error::{BootstrapError, Result, io_error},
    restore::{BootstrapOptions, Commands, Fetch, remove_data_dirs},
    snapshot::{CHECKSUM_BYTES, check_copy, inspect, prepare},
    state::{Files, Phase, State, check_space, ignore_missing},
    tool::{Tool, tool_names},
};
use crate::{clusters::get_at, compaction::RETENTION_ADVICE, leases::hold::Hold, reserved::GUARD};

/// A run that was idle for longer is not resumed: catching up from its snapshot would take longer
/// than a new download. Hubs keep their snapshots for the same time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3600);

/// A data directory needs space for two WAL segments in addition to the database.
const WAL_BYTES: u64 = 128 << 20;

/// etcd's recommended maximum, assumed for homes before 3.6, which do not report their quota.
const DEFAULT_QUOTA: i64 = 8 << 30;

/// A bootstrap that is ready to run. It holds the lock on the snapshot file.
pub struct Plan {
    options: BootstrapOptions,
    files: Files,
    previous: Option<State>,
    epoch: Option<Epoch>,
    /// The home's status.
    pub home: MemberStatus,
    /// The restore tool, if any member is restored on this machine.
    pub tool: Option<Tool>,
    /// Describes the existing snapshot that will be used, if any.
    pub resume_note: Option<String>,
    /// The data directories to create.
    pub data_dirs: Vec<PathBuf>,
    /// The entries of `data_dirs` that replace an unused directory of an earlier run.
    pub replaced: Vec<PathBuf>,
}

/// The result of a bootstrap.
#[derive(Clone, Debug)]
pub struct BootstrapReport {
    /// The snapshot.
    pub snapshot: SnapshotInfo,
    /// The snapshot's path.
    pub file: PathBuf,
    /// The data directories on this machine.
    pub restored: Vec<PathBuf>,
    /// The commands that the operator still has to run.
    pub commands: Vec<Commands>,
}

/// A snapshot that is ready to be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot's revision.
    pub revision: Revision,
    /// The number of leases.
    pub leases: u64,
    /// The extra time that was added to the leases' TTLs.
    pub hold: Hold,
    /// The file's size.
    pub size: u64,
    /// The file's SHA-256, as `sha256sum` prints it.
    pub sha256: String,
}

impl BootstrapReport {
    /// Returns a warning if the home has compacted the snapshot's revision in the meantime.
    pub async fn warning(&self, home: &Cluster) -> Option<String> {
        let revision = self.snapshot.revision;
        let was_compacted = matches!(has_history(home, revision).await, Ok(false));
        was_compacted.then(|| {
            format!(
                "the home has already compacted revision {revision}. The mirror can only \
             continue while a hub still buffers it, so start the members and the mirror \
             now. If the mirror needs a bootstrap, run this again with --fresh. \
             {RETENTION_ADVICE}"
            )
        })
    }
}

impl BootstrapOptions {
    /// Checks the home, the disk and the state of an earlier run. Writes nothing but a lock file.
    pub async fn plan(self, home: &Cluster) -> Result<Plan> {
        self.check_members()?;
        let files = Files::lock(&self.file).await?;
        let status = home.status().await?;
        let epoch = home.get(topology::KEY).await?.1.and_then(|record| {
            let json: serde_json::Value = serde_json::from_slice(record.fields().value).ok()?;
            json["epoch"].as_u64().map(Epoch::new)
        });
        let mut plan = Plan {
            previous: files.load()?,
            options: self,
            files,
            epoch,
            home: status,
            tool: None,
            resume_note: None,
            data_dirs: Vec::new(),
            replaced: Vec::new(),
        };
        plan.resume_note = match plan.options.fetch {
            Fetch::Copied => Some(plan.adopt_copy().await?),
            _ if plan.previous.is_none() && plan.files.ready.exists() => {
                return Err(BootstrapError::Foreign(plan.files.ready));
            }
            Fetch::IfNeeded => plan.check_resumable(home).await?,
            Fetch::Fresh => None,
        };
        if plan.resume_note.is_none() && plan.options.is_partial() {
            return Err(BootstrapError::PartialRestore(plan.files.ready));
        }
        plan.check_data_dirs()?;
        if plan.options.local.is_some() {
            plan.tool = Some(Tool::find(plan.options.tool.as_deref(), &plan.home.version).await?);
        }
        Ok(plan)
    }
}

impl Plan {
    /// Checks a snapshot that was copied from another machine, and returns a note for the operator.
    ///
    /// The snapshot is accepted even if the home has compacted its revision. A hub may still buffer the log, and all members must
    /// use this file anyway.
    async fn adopt_copy(&mut self) -> Result<String> {
        let is_ready = self
            .previous
            .as_ref()
            .is_some_and(|state| state.phase == Phase::Ready);
        let mut path = &self.files.partial;
        // The file may have been replaced since the previous run.
        if self.files.ready.is_file() || !is_ready {
            path = &self.files.ready;
            let previous = self.previous.take().unwrap_or_default();
            let owned = path.clone();
            self.previous = Some(State {
                phase: Phase::Ready,
                sha256: Some(blocking(move || check_copy(&owned)).await?),
                temporary_dirs: previous.temporary_dirs,
                restored: previous.restored,
                ..State::new(self.home.header.cluster_id, self.epoch)
            });
        }
        let revision = inspect(path)?.revision;
        if revision > self.home.header.revision {
            return Err(BootstrapError::Ahead(self.files.ready.clone(), revision));
        }
        Ok("using the copied snapshot".to_owned())
    }

    /// Describes the previous run's snapshot, if this run can use it.
    async fn check_resumable(&self, home: &Cluster) -> Result<Option<String>> {
        let (Some(state), files) = (&self.previous, &self.files) else {
            return Ok(None);
        };
        // A completed run is continued only to add members to a cluster that has not started yet.
        let adds_members = self.options.is_partial()
            && state
                .restored
                .iter()
                .all(|(dir, restored)| restored.is_unused(dir).unwrap_or(false));
        if (state.is_complete && !adds_members)
            || (state.cluster_id, state.epoch) != (self.home.header.cluster_id, self.epoch)
            || files.idle_for() > RESUME_TIMEOUT
        {
            return Ok(None);
        }
        let minutes = unix_secs().saturating_sub(state.started_unix) / 60;
        let note = format!("resuming with the snapshot from {minutes} minutes ago");
        if state.phase == Phase::Downloading {
            let received = files.downloaded_bytes();
            let size = state.size;
            return Ok(state
                .id
                .map(|_| format!("{note}: {received} of {size} bytes downloaded")));
        }
        let path = if files.partial.is_file() {
            &files.partial
        } else {
            &files.ready
        };
        let revision = match inspect(path) {
            Err(BootstrapError::Database(_)) => return Ok(None),
            contents => contents?.revision,
        };
        let is_usable =
            revision <= self.home.header.revision && has_history(home, revision).await?;
        Ok(is_usable.then(|| format!("{note}: already downloaded")))
    }

    /// Decides for each local member whether its data directory is created, kept or replaced. Fails if that would destroy other
    /// data.
    fn check_data_dirs(&mut self) -> Result<()> {
        let previous = self.previous.as_ref();
        let sha256 = self
            .resume_note
            .as_ref()
            .and_then(|_| previous?.sha256.as_deref());
        for (_, dir) in self.options.local_members() {
            match previous.and_then(|state| state.restored.get(&dir)) {
                _ if !dir.exists() => self.data_dirs.push(dir),
                None => return Err(BootstrapError::Exists(dir)),
                Some(old) if !old.is_unused(&dir)? => return Err(BootstrapError::Used(dir)),
                Some(old) if sha256.is_some_and(|sha| self.options.is_current(&dir, old, sha)) => {}
                Some(_) => self.replaced.push(dir),
            }
        }
        // Replacing a directory needs no additional space.
        if let Some(first) = self.data_dirs.first() {
            let bytes_per_dir = self.home.db_size.unsigned_abs() + WAL_BYTES;
            check_space(first, bytes_per_dir * self.data_dirs.len() as u64)?;
        }
        self.data_dirs.extend_from_slice(&self.replaced);
        Ok(())
    }

    /// Returns the commands that the operator will have to run. The snapshot's checksum is not
    /// known yet, so `--initial-cluster-token` contains a placeholder for it.
    pub fn commands(&self) -> Vec<Commands> {
        self.commands_for("CHECKSUM", &self.local_dirs())
    }

    fn local_dirs(&self) -> Vec<PathBuf> {
        self.options
            .local_members()
            .into_iter()
            .map(|(_, dir)| dir)
            .collect()
    }

    fn commands_for(&self, sha256: &str, restored: &[PathBuf]) -> Vec<Commands> {
        let tool = match &self.tool {
            Some(tool) => &tool.path,
            None => Path::new(tool_names(&self.home.version)[0]),
        };
        let assumed_quota = DEFAULT_QUOTA.max(self.home.db_size * 2);
        let quota = self.home.db_quota.unwrap_or(assumed_quota);
        self.options.commands(tool, sha256, restored, quota)
    }

    /// Runs the bootstrap. After an error, it can be planned and run again.
    pub async fn run(
        mut self,
        source: &dyn SnapshotSource,
        progress: &dyn BootstrapProgress,
    ) -> Result<BootstrapReport> {
        let files = &self.files;
        let options = &self.options;
        let mut state = State::new(self.home.header.cluster_id, self.epoch);
        if let Some(mut previous) = self.previous.take() {
            remove_data_dirs(files, &mut previous, &self.replaced)?;
            match &self.resume_note {
                Some(note) => {
                    progress.note(note);
                    state = previous;
                }
                None => files.remove_all()?,
            }
        }
        if options.fetch == Fetch::Copied && files.ready.is_file() {
            ignore_missing(&files.partial, fs::remove_file)?;
        }
        if let Some(warning) = self.tool.as_ref().and_then(|tool| tool.warning.as_ref()) {
            progress.note(&format!("warning: {warning}"));
        }
        let snapshot = self.fetch(&mut state, source, progress).await?;
        if let Some(tool) = &self.tool {
            options.restore(files, &mut state, tool, progress).await?;
        }
        state.is_complete = true;
        files.save(&state)?;
        Ok(BootstrapReport {
            commands: self.commands_for(
                &snapshot.sha256,
                &state.restored.into_keys().collect::<Vec<_>>(),
            ),
            snapshot,
            file: files.ready.clone(),
            restored: self.local_dirs(),
        })
    }

    async fn fetch(
        &self,
        state: &mut State,
        source: &dyn SnapshotSource,
        progress: &dyn BootstrapProgress,
    ) -> Result<SnapshotInfo> {
        let files = &self.files;
        progress.step("fetching the snapshot");
        if state.phase == Phase::Downloading {
            download_snapshot(files, state, source, progress).await?;
            if inspect(&files.partial)?.hold.is_some() {
                files.remove_all()?;
                return Err(BootstrapError::HomeIsStandby);
            }
            state.phase = Phase::Downloaded;
            files.save(state)?;
        }
        if state.phase == Phase::Downloaded {
            progress.step("extending the lease TTLs");
            let path = files.partial.clone();
            let hold = Hold::of(self.options.hold);
            state.sha256 = Some(blocking(move || prepare(&path, hold)).await?);
            (state.phase, state.size) = (Phase::Ready, files.downloaded_bytes());
            files.save(state)?;
        }
        if files.partial.is_file() {
            fs::rename(&files.partial, &files.ready).map_err(io_error(&files.ready))?;
        }
        let contents = inspect(&files.ready)?;
        state.size = contents.bytes + CHECKSUM_BYTES;
        Ok(SnapshotInfo {
            revision: contents.revision,
            leases: contents.leases,
            hold: contents.hold.ok_or(BootstrapError::NoHold)?,
            size: state.size,
            sha256: state.sha256.clone().unwrap_or_default(),
        })
    }
}

async fn has_history(home: &Cluster, revision: Revision) -> Result<bool, CallError> {
    match get_at(home, GUARD, revision).await {
        Err(error) if is_compacted(&error) => Ok(false),
        result => result.map(|_| true),
    }
}
