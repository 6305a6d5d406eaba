//! Writes an archive in the OCI image layout. The image has one layer for each architecture, and no base image.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::Result;
use serde_json::{Value, json};

use super::release::{Arch, Release, VERSION, copy, sha256, write};
use crate::process;

/// The conventional unprivileged user and group of images without a shell.
const USER: u32 = 65532;

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

pub(super) fn build(release: &Release<'_>, binaries: &[(Arch, PathBuf)]) -> Result<()> {
    let blobs = Blobs(release.scratch("image/blobs/sha256")?);
    let mut manifests = Vec::new();
    for (arch, binary) in binaries {
        let layer = layer(release, *arch, binary)?;
        let config = json!({
            "architecture": arch.name(),
            "os": "linux",
            "created": release.date()?,
            "config": {
                "User": format!("{USER}:{USER}"),
                "Env": ["PATH=/usr/bin"],
                "Entrypoint": ["/usr/bin/meridian"],
                "Cmd": ["run"],
                "WorkingDir": "/var/lib/meridian",
                "Labels": {
                    "org.opencontainers.image.title": "Meridian",
                    "org.opencontainers.image.version": VERSION,
                    "org.opencontainers.image.licenses": env!("CARGO_PKG_LICENSE"),
                },
            },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", sha256(&layer)?)] },
        });
        process::run(release.tool("gzip").arg("-n").arg(&layer))?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": blobs.add_json(CONFIG, &config)?,
            "layers": [blobs.add_file(LAYER, &layer.with_added_extension("gz"))?],
        });
        let mut descriptor = blobs.add_json(MANIFEST, &manifest)?;
        descriptor["platform"] = json!({ "architecture": arch.name(), "os": "linux" });
        manifests.push(descriptor);
    }

    let index = |manifests: &[Value]| json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": manifests });
    let mut image = blobs.add_json(INDEX, &index(&manifests))?;
    image["annotations"] = json!({
        "org.opencontainers.image.ref.name": VERSION,
        "io.containerd.image.name": format!("localhost/meridian:{VERSION}"),
    });
    let dir = release.scratch("image")?;
    write(&dir.join("index.json"), &index(&[image]).to_string())?;
    write(&dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    let archive = release.out.join(format!("meridian-{VERSION}.oci.tar"));
    process::run(
        release
            .tar(&archive, &dir, 0)
            .args(["-c", "oci-layout", "index.json", "blobs"]),
    )
}

/// Returns the uncompressed archive of the image's files.
fn layer(release: &Release<'_>, arch: Arch, binary: &Path) -> Result<PathBuf> {
    let root = release.scratch(&format!("layer-{}", arch.name()))?;
    copy(binary, &root.join("usr/bin/meridian"))?;
    let etcd = release.etcd(arch)?;
    for program in ["etcd", "etcdutl"] {
        copy(&etcd.join(program), &root.join("usr/bin").join(program))?;
    }
    copy(
        &release.source("LICENSE"),
        &root.join("usr/share/doc/meridian/LICENSE"),
    )?;
    for (dir, mode) in [("tmp", 0o1777), ("var/tmp", 0o1777), ("var/lib", 0o755)] {
        fs::create_dir_all(root.join(dir))?;
        fs::set_permissions(root.join(dir), Permissions::from_mode(mode))?;
    }
    let archive = root.with_extension("tar");
    process::run(
        release
            .tar(&archive, &root, 0)
            .args(["-c", "tmp", "usr", "var"]),
    )?;
    fs::create_dir(root.join("var/lib/meridian"))?;
    process::run(
        release
            .tar(&archive, &root, USER)
            .args(["--append", "var/lib/meridian"]),
    )?;
    Ok(archive)
}

/// A directory of files that are named after their digests. Adding one returns its descriptor.
struct Blobs(PathBuf);

impl Blobs {
    fn add_file(&self, media_type: &str, file: &Path) -> Result<Value> {
        let digest = sha256(file)?;
        let size = file.metadata()?.len();
        fs::rename(file, self.0.join(&digest))?;
        Ok(json!({ "mediaType": media_type, "digest": format!("sha256:{digest}"), "size": size }))
    }

    fn add_json(&self, media_type: &str, document: &Value) -> Result<Value> {
        let file = self.0.join("new");
        write(&file, &document.to_string())?;
        self.add_file(media_type, &file)
    }
}
