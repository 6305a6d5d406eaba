//! `meridian move drill` rehearses a takeover on a copy of a standby and records the result.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use meridian_etcd_api::etcdserverpb::{HashKvRequest, LeaseGrantRequest, PutRequest};
use meridian_tests::{
    client::Client,
    cluster::Cluster,
    expect, gateway,
    pki::{Authority, NodeCertificate},
    release::Release,
    request, users,
};
use serde_json::{Value, json};

/// The id of the marker lease, "meridian" in ASCII. Its TTL is 31 years plus the lease hold.
const MARKER: i64 = 0x6d65_7269_6469_616e;
const MARKER_BASE_S: i64 = 1_000_000_000;
const HOLD_S: i64 = 3_600;

/// Returns the revision and the hash of the whole history.
async fn history(client: &Client) -> Result<(i64, u32)> {
    let hash = client.hash_kv(HashKvRequest { revision: 0 }).await?;
    Ok((hash.header.context("no header")?.revision, hash.hash))
}

fn configuration(dir: &Path, standby: &str) -> Result<String> {
    let text = format!(
        "[node]\nname = \"mirror-1\"\nregion = \"ap\"\n[home]\nendpoints = [\"http://127.0.0.1:1\"]\n\
         [mirror]\nname = \"us-to-ap\"\ndrill_record = \"drill.json\"\n\
         [mirror.standby]\nendpoints = [\"{standby}\"]\n"
    );
    let path = dir.join("standby.toml");
    fs::write(&path, text)?;
    Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
}

/// Writes the configuration of site `ap`, whose cluster is at `own`.
fn site(dir: &Path, authority: &Authority, own: &str) -> Result<String> {
    let identity = authority.issue_node(&NodeCertificate::hub("ap", "hub-1"))?;
    let text = format!(
        "[node]\nname = \"hub-1\"\nregion = \"ap\"\n[home]\nendpoints = [\"{own}\"]\n\
         [hub]\nlisten = \"127.0.0.1:0\"\n\
         [link]\nca = {:?}\ncert = {:?}\nkey = {:?}\n\
         [move]\nfirst = \"us\"\nstate_dir = \"state\"\n\
         [move.sites]\nus = [\"127.0.0.1:1\"]\nap = [\"127.0.0.1:2\"]\n",
        authority.file(),
        identity.cert,
        identity.key,
    );
    fs::create_dir(dir.join("state"))?;
    let path = dir.join("site.toml");
    fs::write(&path, text)?;
    Ok(path.to_str().context("the path is not UTF-8")?.to_owned())
}

/// Returns a topology record that names `home` as the home.
fn record(home: &str) -> String {
    let succession = json!([{"epoch": 1, "base": 1, "home": home, "lossy": false}]);
    json!({
        "v": 1, "epoch": 1, "home": home, "base": 1, "cluster_id": 7, "phase": "open",
        "succession": succession, "sites": {},
    })
    .to_string()
}

fn drill(release: &Release, config: &str, scratch: &Path) -> Result<(Option<i32>, String)> {
    let bin_dir = release.etcd.parent().context("no parent directory")?;
    let path = format!("{}:{}", bin_dir.display(), std::env::var("PATH")?);
    let args = [
        "move",
        "drill",
        "--config",
        config,
        "--scratch",
        &scratch.to_string_lossy(),
    ];
    gateway::run_cli(&args, &[("PATH", &path)])
}

/// Starts a cluster that looks like a standby: it has extended leases and the marker lease.
async fn standby(release: &'static Release) -> Result<(Cluster, Client)> {
    let cluster = Cluster::single(release).await?;
    let client = cluster.connect(0)?;
    for (id, ttl) in [(MARKER, MARKER_BASE_S + HOLD_S), (71, 60 + HOLD_S)] {
        let grant = LeaseGrantRequest { id, ttl };
        client.lease_grant(grant).await?;
    }
    for n in 0..50 {
        client.write(format!("k{n}"), "value").await?;
    }
    let leased = PutRequest {
        lease: 71,
        ..request::put("leased", "value")
    };
    client.put(leased).await?;
    Ok((cluster, client))
}

#[tokio::test]
async fn drill_rehearses_on_a_copy_and_leaves_no_trace() -> Result<()> {
    for release in Release::installed()? {
        let (cluster, client) = standby(release).await?;
        let dir = tempfile::tempdir()?;
        let (config, scratch) = (
            configuration(dir.path(), &cluster.endpoint(0))?,
            dir.path().join("scratch"),
        );
        let before = history(&client).await?;
        let (code, output) = drill(release, &config, &scratch)?;
        expect::same(&format!("{}: {output}", release.version), code, Some(0))?;
        expect::same("the standby's history", history(&client).await?, before)?;
        ensure!(!scratch.exists(), "the scratch directory was not deleted");
        let record: Value = serde_json::from_slice(&fs::read(dir.path().join("drill.json"))?)?;
        ensure!(
            record["revision"] == before.0 && record["compared"] == true && record["leases"] == 1,
            "{record}"
        );
        ensure!(
            record["steps"]
                .as_array()
                .is_some_and(|steps| steps.len() == 6),
            "{record}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn standby_with_authentication_is_rehearsed_as_its_user() -> Result<()> {
    for release in Release::installed()? {
        let (cluster, client) = standby(release).await?;
        let dir = tempfile::tempdir()?;
        let config = configuration(dir.path(), &cluster.endpoint(0))?;
        users::enable_through(&client).await?;
        fs::write(dir.path().join("password"), users::PASSWORD)?;
        let user = "user = \"root\"\npassword_file = \"password\"\n";
        fs::write(&config, fs::read_to_string(&config)? + user)?;
        let (code, output) = drill(release, &config, &dir.path().join("scratch"))?;
        expect::same(&format!("{}: {output}", release.version), code, Some(0))?;
    }
    Ok(())
}

#[tokio::test]
async fn drill_that_cannot_begin_changes_nothing() -> Result<()> {
    let release = Release::newest()?;
    let (cluster, _client) = standby(release).await?;
    let dir = tempfile::tempdir()?;
    let config = configuration(dir.path(), &cluster.endpoint(0))?;
    let occupied = dir.path().join("occupied");
    fs::create_dir(&occupied)?;
    fs::write(occupied.join("data"), "data")?;
    let (code, output) = drill(release, &config, &occupied)?;
    expect::same("exit code", code, Some(1))?;
    ensure!(output.contains("give another --scratch"), "{output}");
    ensure!(occupied.join("data").exists(), "{output}");
    ensure!(!dir.path().join("drill.json").exists(), "a record was kept");

    // A cluster that is not a standby fails the drill, and the reason is printed once.
    let other = Cluster::single(release).await?;
    let config = configuration(dir.path(), &other.endpoint(0))?;
    let scratch = dir.path().join("scratch");
    let (code, output) = drill(release, &config, &scratch)?;
    expect::same("exit code", code, Some(1))?;
    expect::same("reasons", output.matches("no marker lease").count(), 1)?;
    ensure!(!scratch.exists(), "the scratch directory was not deleted");
    Ok(())
}

#[tokio::test]
async fn drill_runs_on_a_standby_site_but_not_on_the_home() -> Result<()> {
    let release = Release::newest()?;
    let (cluster, client) = standby(release).await?;
    let dir = tempfile::tempdir()?;
    let authority = Authority::new(dir.path(), "link-ca")?;
    let config = site(dir.path(), &authority, &cluster.endpoint(0))?;
    let scratch = dir.path().join("scratch");
    authority.put_topology(&client, &record("us")).await?;
    let (code, output) = drill(release, &config, &scratch)?;
    expect::same(&output, code, Some(0))?;
    let saved = fs::read(dir.path().join("state/drill.json"))?;
    let saved: Value = serde_json::from_slice(&saved)?;
    ensure!(saved["leases"] == 1 && saved["compared"] == true, "{saved}");

    authority.put_topology(&client, &record("ap")).await?;
    let (code, output) = drill(release, &config, &scratch)?;
    expect::same("exit code", code, Some(1))?;
    ensure!(output.contains("Run it at another site"), "{output}");
    Ok(())
}
