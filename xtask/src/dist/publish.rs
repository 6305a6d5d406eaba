//! `cargo xtask publish`: signs and uploads what `dist` has built. The signatures name the workflow, so there is no key.

use std::{
    env,
    fs::{self, File},
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use super::{
    release::{VERSION, notes, output_dir, require, sha256},
    repository::{self, REGISTRY, Repository},
};
use crate::{process, setup, workspace::Workspace};

pub(crate) fn run(workspace: &Workspace) -> Result<()> {
    let variable = |name: &str| {
        env::var(name)
            .with_context(|| format!("{name} is not set. To publish, push the tag v{VERSION}"))
    };
    let repository = Repository(variable(repository::VARIABLE)?);
    let tag = variable("GITHUB_REF_NAME")?;
    ensure!(
        tag == format!("v{VERSION}"),
        "the tag is {tag}, but Cargo.toml has the version {VERSION}"
    );
    let changelog = fs::read_to_string(workspace.root().join("CHANGELOG.md"))?;
    let notes = notes(&changelog)?;
    let cosign = setup::conda_program(workspace, "cosign", "3.0.4")?;
    let [skopeo, helm, gh] = [require("skopeo")?, require("helm")?, require("gh")?];

    let artifacts = output_dir(workspace);
    let scratch = TempDir::new()?;
    let command = |program: &Path, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.current_dir(&artifacts).args(arguments);
        // All three tools share one login, which ends with this command.
        command.env("DOCKER_CONFIG", scratch.path());
        for name in ["REGISTRY_AUTH_FILE", "HELM_REGISTRY_CONFIG"] {
            command.env(name, scratch.path().join("config.json"));
        }
        command
    };
    let run = |program: &Path, arguments: &[&str]| process::run(&mut command(program, arguments));
    run("sha256sum".as_ref(), &["--check", "SHA256SUMS"])
        .context("run `cargo xtask dist` first")?;

    let token = scratch.path().join("token");
    fs::write(&token, variable("GH_TOKEN")?)?;
    let user = variable("GITHUB_ACTOR")?;
    let mut login = command(
        &skopeo,
        &["login", REGISTRY, "--username", &user, "--password-stdin"],
    );
    ensure!(
        login.stdin(File::open(token)?).status()?.success(),
        "cannot log in to {REGISTRY}"
    );

    let image = repository.image();
    let from = format!("oci-archive:meridian-{VERSION}.oci.tar");
    run(
        &skopeo,
        &[
            "copy",
            "--all",
            "--preserve-digests",
            &from,
            &format!("docker://{image}:{VERSION}"),
        ],
    )?;
    run(
        &helm,
        &[
            "push",
            &format!("meridian-{VERSION}.tgz"),
            &format!("oci://{image}/charts"),
        ],
    )?;
    for name in [&image, &format!("{image}/charts/meridian")] {
        let manifest = scratch.path().join("manifest");
        let mut inspect = command(
            &skopeo,
            &["inspect", "--raw", &format!("docker://{name}:{VERSION}")],
        );
        process::run(inspect.stdout(File::create(&manifest)?))?;
        run(
            &cosign,
            &[
                "sign",
                "--yes",
                &format!("{name}@sha256:{}", sha256(&manifest)?),
            ],
        )?;
    }
    run(
        &cosign,
        &[
            "sign-blob",
            "--yes",
            "--bundle",
            "SHA256SUMS.sigstore.json",
            "SHA256SUMS",
        ],
    )?;

    // This comes last, because only the earlier steps can be repeated.
    let mut create = command(
        &gh,
        &[
            "release",
            "create",
            &tag,
            "--verify-tag",
            "--repo",
            &repository.0,
        ],
    );
    create.args([
        "--notes",
        &format!("{notes}\n\n{}", instructions(&repository)),
    ]);
    create.args(VERSION.contains('-').then_some("--prerelease"));
    for file in fs::read_dir(&artifacts)? {
        create.arg(file?.file_name());
    }
    process::run(&mut create)
}

fn instructions(repository: &Repository) -> String {
    format!(
        r"### Install

```sh
curl --fail --location --remote-name-all {downloads}/{{install.sh,SHA256SUMS,SHA256SUMS.sigstore.json}} &&
cosign verify-blob SHA256SUMS --bundle SHA256SUMS.sigstore.json \
    --certificate-oidc-issuer https://token.actions.githubusercontent.com \
    --certificate-identity {url}/.github/workflows/ci.yml@refs/tags/v{VERSION} &&
sha256sum --check --ignore-missing SHA256SUMS &&
sudo sh install.sh
```

The image is `{image}:{VERSION}`, and the Helm chart is `oci://{image}/charts/meridian`. The same identity has signed both.",
        downloads = repository.downloads(),
        url = repository.url(),
        image = repository.image(),
    )
}
