//! A file system for each machine, so that one can be full. The mounts end with the test's mount namespace.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    process::Command,
};

use anyhow::Result;
use meridian_tests::{installation::Machine, process::stdout_of};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use tempfile::NamedTempFile;

const BYTES: u64 = 3 << 30;
const FILLER: &str = "filler";

/// Makes the machine's directory a file system in a sparse temporary file, or in memory without loop devices.
pub(super) fn mount(machine: &Machine) -> Result<()> {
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
