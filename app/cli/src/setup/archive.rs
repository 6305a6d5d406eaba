//! The options of `meridian init` that restore from an archive, and that write to one.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{ArgGroup, Args};
use meridian_advice::Advice;
use meridian_archive::{Archive, ArchiveError, Owner, Store};
use meridian_conf::values::unreadable;
use meridian_installation::{
    Backup, Directory, Restore,
    setup::{NewArchive, Restored},
};
use tokio::time::{Instant, sleep};

use crate::{
    archive::Selection,
    command::{show_note, show_warning},
};

/// Longer than the silence after which the owner of an archive counts as dead.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Args)]
#[group(skip)]
#[command(next_help_heading = "Archive", group(ArgGroup::new("archives").multiple(true)))]
pub(super) struct Options {
    /// Back up continuously to file:///DIRECTORY, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    #[arg(long, value_name = "URL", group = "archives")]
    pub(super) archive: Option<String>,
    /// Start with the data, users, settings and CAs in this archive. It is only read, unless --archive names it too
    #[arg(long, value_name = "URL", group = "archives", conflicts_with_all = ["endpoints", "user", "issuer_cert"])]
    restore_from: Option<String>,
    /// The key of these archives [default for --archive: a new one]
    #[arg(long, value_name = "FILE", requires = "archives")]
    archive_key_file: Option<PathBuf>,
    /// The CA of the bucket's server, if it is a private one
    #[arg(long, value_name = "FILE", requires = "archives")]
    archive_ca: Option<PathBuf>,
    #[command(flatten)]
    selection: Selection,
}

/// The archives of one command.
pub(super) struct Archives<'a> {
    selection: &'a Selection,
    source: Option<Archive>,
    destination: Option<Archive>,
    /// What the installation needs in order to write to `destination`.
    pub(super) new: Option<NewArchive>,
}

impl Options {
    /// Fails if these options ask for other data than `dir` was set up with.
    pub(super) fn check_repeated(&self, dir: &Directory) -> Result<()> {
        let (record, _) = dir.record()?;
        // Only the installation that has taken the archive over has its newest state. An earlier drill has not.
        let is_done = record.restore.is_some()
            && record.archive == self.restore_from
            && record.archive == self.archive
            && self.selection == Selection::default();
        ensure!(
            self.restore_from.is_none() || is_done,
            "{} is already set up, so this command has changed nothing. To restore again, stop its node and move the directory away",
            dir.path("").display()
        );
        Ok(())
    }

    /// Reads the operator's files. Sends no request.
    pub(super) fn open(&self, dir: &Directory) -> Result<Archives<'_>> {
        ensure!(
            self.restore_from.is_some() || self.selection == Selection::default(),
            "--to, --to-revision, --branch and --old-users need --restore-from"
        );
        let read = |file: &PathBuf| {
            let name = file.to_string_lossy();
            fs::read(file).map_err(|error| anyhow!(unreadable("".as_ref(), &name, &error)))
        };
        let open = |url: &String, key: Option<&[u8]>| {
            ensure!(
                meridian_conf::is_archive_url(url),
                "the URL of an archive must start with file:///, s3://, gs:// or az://, and contain no credentials"
            );
            Ok(Archive::new(Store::with_key(
                url,
                key,
                self.archive_ca.as_deref(),
            )?))
        };
        let given = self.archive_key_file.as_ref().map(read).transpose();
        let given = given.context("--archive-key-file")?;
        let source = self
            .restore_from
            .as_ref()
            .map(|url| open(url, given.as_deref()));
        let mut archives = Archives {
            selection: &self.selection,
            source: source.transpose()?,
            destination: None,
            new: None,
        };
        if let Some(url) = &self.archive {
            let own = dir.path(Directory::ARCHIVE_KEY);
            let key = match given {
                Some(key) => key,
                None if own.exists() => read(&own)?,
                None => String::from_iter(random::<32>()?.map(|byte| format!("{byte:02x}")))
                    .into_bytes(),
            };
            let text = meridian_runtime::text::decode(&key)
                .ok()
                .filter(|text| text.is_ascii());
            let key = text
                .context("--archive-key-file must contain ASCII text")?
                .into_bytes();
            archives.destination = Some(open(url, Some(&key))?);
            archives.new = Some(NewArchive {
                url: url.clone(),
                key,
                ca: (self.archive_ca.as_ref().map(read).transpose()).context("--archive-ca")?,
            });
        }
        Ok(archives)
    }
}

impl Archives<'_> {
    pub(super) fn restores(&self) -> bool {
        self.source.is_some()
    }

    /// Reads `--restore-from`, and checks that the new installation can write to `--archive`.
    pub(super) async fn read_and_check(&self, adopts_cluster: bool) -> Result<Option<Restored>> {
        let id = u64::from_be_bytes(random()?);
        let contents = match &self.source {
            Some(source) => Some(self.read(source, id).await?),
            None => None,
        };
        if let Some(destination) = &self.destination {
            let restored_from = contents
                .as_ref()
                .map(|contents| contents.restore.archive_end);
            let checked = check(destination, &Owner { id, restored_from }, adopts_cluster).await;
            checked.context("cannot use --archive")?;
        }
        Ok(contents)
    }

    async fn read(&self, source: &Archive, id: u64) -> Result<Restored> {
        let (plan, image, _) = self.selection.read(source).await?;
        self.selection.check_installation(&plan)?;
        ensure!(
            !plan.lacks_users,
            "etcd 3.4 has not reported its users, so authentication would be off. To accept that, omit --restore-from, \
             start the node, and run `{}`",
            Advice::RestoreAllSites
        );
        let backup = plan
            .installation
            .as_deref()
            .map(Backup::parse)
            .transpose()?;
        if backup.is_none() {
            show_warning(&format!(
                "the archive has no settings and no CAs, because it is not encrypted or no hub of this release has written it. \
                 Apply the settings again, and give each client new `{}`",
                Advice::Credentials(&"NAME")
            ));
        }
        let restore = Restore {
            id,
            revision: plan.revision,
            archive_end: plan.end,
        };
        Ok(Restored {
            restore,
            backup,
            image,
        })
    }
}

/// Another installation owns the archive, or still writes to it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ArchiveInUse(String);

async fn check(archive: &Archive, owner: &Owner, adopts_cluster: bool) -> Result<()> {
    let is_undecided =
        |result: &Result<(), _>| matches!(result, Err(ArchiveError::OwnerMayBeAlive(_)));
    let mut result = archive.check(Some(owner)).await;
    if result.is_ok() && owner.restored_from.is_none() && !adopts_cluster {
        result = archive.check_empty().await;
    }
    if is_undecided(&result) {
        show_note("waiting to see whether the archive's owner still writes to it");
    }
    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    while is_undecided(&result) && Instant::now() < deadline {
        sleep(TAKEOVER_TIMEOUT / 30).await;
        result = archive.check(Some(owner)).await;
    }
    match result {
        Err(ArchiveError::Owned(text) | ArchiveError::OwnerMayBeAlive(text)) => {
            let fix = match owner.restored_from {
                Some(_) => {
                    "For a drill, omit --archive. Otherwise stop the old machines, or choose another URL"
                }
                None => {
                    "Choose another URL. If that installation is lost, add --restore-from with the same URL: \
                         it brings back the data, the CAs, the settings and the login of --user"
                }
            };
            bail!(ArchiveInUse(format!("{text}. {fix}")))
        }
        other => Ok(other?),
    }
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).context("the system has no random numbers")?;
    Ok(bytes)
}
