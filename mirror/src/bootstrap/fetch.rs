//! Getting the snapshot's file ready: the download, its check, the leases' hold.
//!
//! Invariant: a file is called ready only when its bytes had the hash that etcd told, and what was
//! changed since is the leases alone. It may be killed at any point and run again.

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom, Write},
    path::Path,
    time::Duration,
};

use futures_util::StreamExt;
use meridian_keyspace::Revision;
use meridian_runtime::Backoff;
use tokio::time::timeout;

use super::{
    BootstrapError, Progress,
    contents::{self, Contents},
    sink::{self, Sink, Written},
    source::{DownloadError, Download, HASH_BYTES, ResumePoint, SnapshotSource},
    state::{Files, Phase, State},
};
use crate::leases::Hold;

/// Between two parts of a snapshot; the other side has waits of its own that are shorter.
const PART_DEADLINE: Duration = Duration::from_secs(60);

/// For opening one: a hub may have to begin it, which takes it a question or two to its home.
const OPEN_DEADLINE: Duration = Duration::from_secs(60);

/// Pauses after a cut.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// Attempts in a row that bring nothing: with these pauses, five minutes without a way.
const FRUITLESS_MAX: u32 = 60;

/// Downloads begun, where they could not be gone on with: what is cut five times is cut always.
const ANEW_MAX: u32 = 5;

/// On top of what is written: the leases' new pages, the notes.
const SPARE_BYTES: u64 = 64 << 20;

/// A snapshot that is ready to be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The revision that a standby made of it has.
    pub revision: Revision,
    /// Leases in it.
    pub leases: u64,
    /// The hold that they have.
    pub hold: Hold,
    /// Bytes, with the hash.
    pub size: u64,
    /// Of the file, in hex: what `sha256sum` tells.
    pub sha256: String,
}

/// Brings the file from wherever it is to ready.
pub(super) async fn fetch(
    files: &Files,
    mut state: State,
    snapshots: &dyn SnapshotSource,
    hold: Hold,
    progress: &dyn Progress,
) -> Result<(State, SnapshotInfo), BootstrapError> {
    if state.phase == Phase::Downloading {
        state = download(files, state, snapshots, progress).await?;
    }
    if state.phase == Phase::Whole {
        progress.step("giving the leases their hold and hashing the file");
        state = in_background(files, state, move |part, state| {
            give_hold(part, state, hold)
        })
        .await?;
        files.save(&state)?;
    }
    let (part, ready) = (files.part(), files.ready());
    if part.is_file() {
        fs::rename(&part, ready).map_err(|error| BootstrapError::io(ready, error))?;
    }
    let found = look(ready).await?;
    let ready = SnapshotInfo {
        revision: found.revision,
        leases: found.leases,
        hold: found.hold.ok_or(BootstrapError::NoHold)?,
        size: state.size,
        sha256: state.sha256.clone().unwrap_or_default(),
    };
    Ok((state, ready))
}

async fn in_background(
    files: &Files,
    state: State,
    work: impl FnOnce(&Path, State) -> Result<State, BootstrapError> + Send + 'static,
) -> Result<State, BootstrapError> {
    let part = files.part();
    let working = tokio::task::spawn_blocking(move || work(&part, state));
    working.await.expect("it does not panic")
}

async fn look(path: &Path) -> Result<Contents, BootstrapError> {
    let path = path.to_owned();
    let looking = tokio::task::spawn_blocking(move || {
        let file = File::open(&path).map_err(|error| BootstrapError::io(&path, error))?;
        Ok(contents::look(file)?.1)
    });
    looking.await.expect("it does not panic")
}

async fn download(
    files: &Files,
    mut state: State,
    snapshots: &dyn SnapshotSource,
    progress: &dyn Progress,
) -> Result<State, BootstrapError> {
    let mut backoff = Backoff::new(PAUSE.0, PAUSE.1);
    let (mut fruitless, mut anew) = (0, 0);
    loop {
        let here = fs::metadata(files.part()).map_or(0, |part| part.len());
        // The last bytes are asked for once more, so that there is always something to ask for.
        let offset = here.min(state.size.saturating_sub(HASH_BYTES));
        let rest = state.id.map(|id| ResumePoint { id, offset });
        let opened = timeout(OPEN_DEADLINE, snapshots.open(rest)).await;
        let why = match opened.unwrap_or_else(|_| Err(DownloadError::Interrupted("no answer".to_owned()))) {
            Ok(download) => {
                if download.offset == 0 {
                    // One that was cut before its first byte is no other.
                    anew += u32::from(download.id.is_none() || download.id != state.id);
                    state = State {
                        epoch: state.epoch,
                        ..State::new(download.id, download.size, state.cluster_id)
                    };
                    room_for(files, state.size)?;
                    files.save(&state)?;
                }
                let begun = download.offset;
                let (written, why) = take(files, &state, download, progress).await?;
                if let Some(written) = written {
                    return check(files, state, &written);
                }
                if fs::metadata(files.part()).map_or(0, |part| part.len()) > begun {
                    fruitless = 0;
                    backoff.reset();
                }
                why
            }
            Err(DownloadError::Refused(why)) => return Err(BootstrapError::Refused(why)),
            Err(DownloadError::Interrupted(why)) => why,
        };
        fruitless += 1;
        if fruitless > FRUITLESS_MAX || anew >= ANEW_MAX {
            return Err(BootstrapError::Interrupted(why));
        }
        progress.note(&format!("cut off ({why}); going on"));
        backoff.pause().await;
    }
}

/// Takes what comes; the hashes when all is there, else why not.
async fn take(
    files: &Files,
    state: &State,
    download: Download,
    progress: &dyn Progress,
) -> Result<(Option<Written>, String), BootstrapError> {
    let Download {
        offset,
        size,
        mut bytes,
        ..
    } = download;
    let mut at = offset;
    let mut sink = Sink::open(&files.part(), offset, size);
    progress.bytes(at, size);
    let why = loop {
        if at >= size {
            break String::new();
        }
        match timeout(PART_DEADLINE, bytes.next()).await {
            Ok(Some(Ok(part))) => {
                at += part.len() as u64;
                sink.push(&part).await;
                progress.bytes(at.min(size), size);
            }
            Ok(Some(Err(DownloadError::Interrupted(why)))) => break why,
            Ok(Some(Err(DownloadError::Refused(why)))) => {
                sink.settle().await?;
                return Err(BootstrapError::Refused(why));
            }
            Ok(None) => break "it ended early".to_owned(),
            Err(_) => break format!("nothing came for {PART_DEADLINE:?}"),
        }
    };
    let writer = sink.settle().await?;
    if writer.at() > size || size != state.size {
        files.forget()?;
        return Err(BootstrapError::Damaged);
    }
    Ok((writer.finish(), why))
}

fn check(files: &Files, mut state: State, written: &Written) -> Result<State, BootstrapError> {
    if written.sha256 != written.told {
        files.forget()?;
        return Err(BootstrapError::Damaged);
    }
    state.phase = Phase::Whole;
    let part = files.part();
    let file = File::open(&part).map_err(|error| BootstrapError::io(&part, error))?;
    if contents::look(file)?.1.hold.is_some() {
        files.forget()?;
        return Err(BootstrapError::HomeIsStandby);
    }
    files.save(&state)?;
    Ok(state)
}

/// The edit, unless it was made before a kill, and the new hash.
fn give_hold(part: &Path, mut state: State, hold: Hold) -> Result<State, BootstrapError> {
    let io = |error| BootstrapError::io(part, error);
    let open = File::options().read(true).write(true).open(part);
    let (mut file, contents) = contents::look(open.map_err(io)?)?;
    if contents.hold.is_none() {
        file = contents::hold_leases(file, hold)?;
    }
    let (mut file, contents) = contents::look(file)?;
    file.set_len(contents.bytes).map_err(io)?;
    let hashes = sink::sha256(&mut file, contents.bytes).map_err(io)?;
    file.seek(SeekFrom::Start(contents.bytes)).map_err(io)?;
    file.write_all(&hashes.database).map_err(io)?;
    file.sync_data().map_err(io)?;
    state.phase = Phase::Ready;
    state.size = contents.bytes + HASH_BYTES;
    state.sha256 = Some(hex(&hashes.file));
    Ok(state)
}

/// What is known of a file that another bootstrap has made ready, on another machine.
pub(super) async fn adopt(path: &Path, cluster_id: u64) -> Result<State, BootstrapError> {
    let path = path.to_owned();
    let looking = tokio::task::spawn_blocking(move || {
        let io = |error| BootstrapError::io(&path, error);
        let (mut file, contents) = contents::look(File::open(&path).map_err(io)?)?;
        contents.hold.ok_or(BootstrapError::NoHold)?;
        let hashes = sink::sha256(&mut file, contents.bytes).map_err(io)?;
        let mut told = Vec::new();
        file.seek(SeekFrom::Start(contents.bytes)).map_err(io)?;
        file.read_to_end(&mut told).map_err(io)?;
        if told != hashes.database {
            return Err(BootstrapError::BadCopy(path));
        }
        let size = contents.bytes + HASH_BYTES;
        Ok(State::ready(size, hex(&hashes.file), cluster_id))
    });
    looking.await.expect("it does not panic")
}

/// Refuses what does not fit.
fn room_for(files: &Files, size: u64) -> Result<(), BootstrapError> {
    let path = files.ready();
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        Some(_) | None => Path::new("."),
    };
    super::room::ensure(dir, size + SPARE_BYTES)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
