//! Other projects' clients with a login, and the responses of a real Nacos.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use meridian_tests::{
    prerequisite::require,
    process::stdout_of,
    release::{python_with, tools_dir},
};

use crate::fixture::{ACLS, Single, add_login};

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("nacos")
        .join(name)
}

/// Returns a path that `cargo xtask setup` creates, or `None` if the test must be skipped.
pub(crate) fn tool(path: &str) -> Result<Option<PathBuf>> {
    let path = tools_dir().join(path);
    require(
        "the clients of Nacos",
        path.metadata().map(|_| path).map_err(Into::into),
    )
}

/// Returns a command for a JVM that starts quickly, and keeps its files in the working directory.
pub(crate) fn java() -> Command {
    let mut java = Command::new("java");
    java.args([
        "-XX:TieredStopAtLevel=1",
        "-XX:+UseSerialGC",
        "-Duser.home=.",
    ]);
    java
}

async fn run(installed: &str, command: impl FnOnce(PathBuf) -> Command) -> Result<()> {
    let Some(mut command) = tool(installed)?.map(command) else {
        return Ok(());
    };
    let single = Single::start(ACLS).await?;
    let login = add_login(single.consul, "write").await?;
    command
        .arg(single.nacos.http.to_string())
        .args(["dev", "app", &login.password]);
    for proxy in ["http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"] {
        command.env_remove(proxy);
    }
    stdout_of(
        command
            .current_dir(single.home.dir())
            .env("HOME", single.home.dir()),
    )
    .map(drop)
}

async fn run_java(profile: &str, file: &str) -> Result<()> {
    let command = |jars: PathBuf| {
        let mut java = java();

        java.arg("-cp").arg(jars.join("*")).arg(source(file));
        java
    };
    run(&format!("nacos-java/{profile}"), command).await
}

#[tokio::test]
async fn java_1_works() -> Result<()> {
    run_java("java-1", "clients/Client.java").await
}

#[tokio::test]
async fn java_2_works() -> Result<()> {
    run_java("java-2", "clients/Client.java").await
}

#[tokio::test]
async fn java_3_works() -> Result<()> {
    run_java("java-3", "clients/Client.java").await
}

#[tokio::test]
async fn dubbo_works() -> Result<()> {
    run_java("dubbo", "clients/Dubbo.java").await
}

#[tokio::test]
async fn go_works() -> Result<()> {
    run("nacos-go/bin/nacos-go", Command::new).await
}

#[tokio::test]
async fn python_works() -> Result<()> {
    let command = |python| {
        let mut python = Command::new(python);
        python.arg(source("clients/client.py"));
        python
    };
    run("nacos-python/bin/python", command).await
}

#[tokio::test]
async fn node_works() -> Result<()> {
    let command = |modules| {
        let mut node = Command::new("node");
        node.env("NODE_PATH", modules)
            .arg(source("clients/client.cjs"));
        node
    };
    run("nacos-node/node_modules", command).await
}

#[tokio::test]
async fn responses_differ_from_those_of_nacos_only_as_listed() -> Result<()> {
    let Some(python) = require("Python's gRPC", python_with("grpc"))? else {
        return Ok(());
    };
    let single = Single::start("").await?;
    let output = stdout_of(
        Command::new(python)
            .arg(source("steps.py"))
            .arg(single.nacos.http.to_string()),
    )?;
    let mut expected = std::fs::read_to_string(source("responses.txt"))?;
    for line in std::fs::read_to_string(source("differences.txt"))?.lines() {
        if let Some((theirs, ours)) = line.split_once(" => ") {
            ensure!(expected.contains(theirs), "Nacos has not sent {theirs}");
            expected = expected.replace(theirs, ours);
        }
    }
    let different = output
        .lines()
        .zip(expected.lines())
        .filter(|(ours, theirs)| ours != theirs);
    let report: Vec<_> = different
        .map(|(ours, theirs)| format!("got      {ours}\nexpected {theirs}"))
        .collect();
    ensure!(output == expected, "{}", report.join("\n"));
    Ok(())
}
