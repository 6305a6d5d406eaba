//! File systems that a fault can fill.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use tempfile::NamedTempFile;

use crate::{installation::Machine, process::stdout_of};

const BYTES: u64 = 3 << 30;
const FILLER: &str = "filler";

/// A node reports a problem once less than 16 MiB are free, so a disk that is not full must be larger than that.
const SMALL_BYTES: usize = 64 << 20;

/// A tmpfs that is unmounted on drop.
#[derive(Debug)]
pub(super) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(super) fn mount(path: PathBuf) -> Result<Self> {
        fs::create_dir(&path)?;
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={SMALL_BYTES}"), "tmpfs"])
            .arg(&path)
            .status()?;
        ensure!(
            status.success(),
            "cannot mount a tmpfs: run under `unshare -rm`"
        );
        Ok(Self(path))
    }

    pub(super) fn set_full(&self, is_full: bool) -> Result<()> {
        let filler = self.0.join(FILLER);
        if !is_full {
            return Ok(fs::remove_file(filler)?);
        }
        let result = fs::write(filler, vec![0; SMALL_BYTES + 1]);
        ensure!(result.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull));
        Ok(())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}

/// Makes the machine's directory a file system in a sparse temporary file, or in memory without loop devices.
/// The mount ends with the test's mount namespace.
pub fn mount(machine: &Machine) -> Result<()> {
    let target = Path::new("/run/disks").join(&machine.name);
    fs::create_dir_all(&target)?;
    if let Err(error) = mount_image(&target) {
        println!("{} has its data in memory: {error:#}", machine.id);
        let options = ["-t", "tmpfs", "-o", &format!("size={BYTES}"), "tmpfs"];
        stdout_of(Command::new("mount").args(options).arg(&target))?;
    }
    fs::create_dir(target.join("meridian"))?;
    Ok(symlink(target.join("meridian"), &machine.dir)?)
}

/// Takes all free space until [`free`].
pub(super) fn fill(machine: &Machine) -> Result<()> {
    // Without `mount`, this would fill the disk of the computer that runs the test.
    ensure!(
        machine.dir.is_symlink(),
        "{} has no file system of its own",
        machine.id
    );
    let filler = File::create(machine.dir.join(FILLER))?;
    let mut step = BYTES;
    while step > 0 {
        let end = filler.metadata()?.len();
        match fallocate(&filler, FallocateFlags::empty(), end, step) {
            Err(Errno::NOSPC) => step /= 2,
            result => result?,
        }
    }
    Ok(())
}

pub(super) fn free(machine: &Machine) -> Result<()> {
    let filler = machine.dir.join(FILLER);
    if filler.exists() {
        fs::remove_file(filler)?;
    }
    Ok(())
}

fn mount_image(target: &Path) -> Result<()> {
    let image = NamedTempFile::new()?;
    image.as_file().set_len(BYTES)?;
    // The file system of the image has a journal already.
    let options = ["-q", "-m0", "-N4096", "-O^has_journal"];
    stdout_of(Command::new("mkfs.ext4").args(options).arg(image.path()))?;
    stdout_of(
        Command::new("mount")
            .arg("-oloop")
            .args([image.path(), target]),
    )
    .map(drop)
}
