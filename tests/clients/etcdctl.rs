//! `etcdctl` of every installed release.

use std::path::Path;

use anyhow::{Result, ensure};
use meridian_tests::{
    release::Release,
    target::{Kind, Target},
    wait::{TIMEOUT, eventually},
};

use crate::script::{self, BackgroundClient};

/// The defaults, 2 s and 5 s, are too short for a test machine that stalls.
const TIMEOUT_FLAGS: [&str; 2] = ["--dial-timeout=30s", "--command-timeout=30s"];

struct Ctl<'a> {
    program: &'a Path,
    endpoints: String,
}

impl Ctl<'_> {
    async fn with(&self, args: &[&str], input: &str) -> Result<String> {
        let args = [&[self.endpoints.as_str()], &TIMEOUT_FLAGS[..], args].concat();
        script::run(self.program, &args, input).await
    }

    async fn run(&self, line: &str) -> Result<String> {
        self.with(&line.split(' ').collect::<Vec<_>>(), "").await
    }

    async fn expect(&self, line: &str, expected: &str) -> Result<()> {
        let output = self.run(line).await?;
        ensure!(
            output == expected,
            "`etcdctl {line}` printed {output:?}, not {expected:?}"
        );
        Ok(())
    }

    fn spawn(&self, line: &str) -> Result<BackgroundClient> {
        let mut args = [&[self.endpoints.as_str()], &TIMEOUT_FLAGS[..]].concat();
        args.extend(line.split(' '));
        BackgroundClient::start(self.program, &args)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_etcdctl_works_with_every_home_release() -> Result<()> {
    for home in Release::tested()? {
        let target = Target::start(Kind::Gateway(home)).await?;
        for client in Release::tested()? {
            println!("etcdctl {} with home {}", client.version, home.version);
            all(&target, client, home).await?;
        }
    }
    Ok(())
}

/// If the endpoint is a URL, a 3.4 client sends an invalid `:authority`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_may_be_urls() -> Result<()> {
    for kind in [Kind::Gateway(Release::newest()?), Kind::DevEu] {
        let target = Target::start(kind).await?;
        for client in Release::tested()? {
            println!("etcdctl {} by URL to {}", client.version, kind.name());
            let ctl = Ctl {
                program: &client.etcdctl,
                endpoints: format!("--endpoints=http://{}", target.address()),
            };
            keys(&ctl).await?;
            leases(&ctl).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_works_through_the_link() -> Result<()> {
    let home = Release::newest()?;

    let target = Target::start(Kind::Region(home)).await?;
    for client in Release::tested()? {
        all(&target, client, home).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_works_on_dev() -> Result<()> {
    let kind = Kind::DevEu;
    let target = Target::start(kind).await?;
    for client in Release::tested()? {
        let ctl = Ctl {
            program: &client.etcdctl,
            endpoints: format!("--endpoints={}", target.address()),
        };
        keys(&ctl).await?;
        leases(&ctl).await?;
        locks(&ctl).await?;
        watches(&ctl).await?;
        ctl.run("endpoint status").await?;
        ctl.run("member list").await?;
    }
    Ok(())
}

async fn all(target: &Target, client: &Release, home: &Release) -> Result<()> {
    let ctl = Ctl {
        program: &client.etcdctl,
        endpoints: format!("--endpoints={}", target.address()),
    };
    keys(&ctl).await?;
    leases(&ctl).await?;
    locks(&ctl).await?;
    watches(&ctl).await?;
    cluster(&ctl, target, home).await?;
    maintenance(&ctl).await
}

async fn keys(ctl: &Ctl<'_>) -> Result<()> {
    ctl.expect("put greeting hello", "OK\n").await?;
    ctl.expect("get greeting", "greeting\nhello\n").await?;
    ctl.expect("put greeting bye --prev-kv", "OK\ngreeting\nhello\n")
        .await?;
    ctl.expect("get greeting --consistency=s", "greeting\nbye\n")
        .await?;
    ctl.expect("put greeting2 two", "OK\n").await?;
    ctl.expect(
        "get --prefix greet --keys-only --order=DESCEND --sort-by=KEY",
        "greeting2\n\ngreeting\n\n",
    )
    .await?;
    ctl.expect(
        "get --from-key greeting2 --limit=1 --print-value-only",
        "two\n",
    )
    .await?;
    let txn = "mod(\"greeting\") > \"0\"\n\nput greeting three\nget greeting\n\nput never x\n\n";
    let output = ctl.with(&["txn"], txn).await?;
    ensure!(
        output == "SUCCESS\n\nOK\n\ngreeting\nthree\n",
        "txn printed {output:?}"
    );
    ctl.expect("del --prefix greet", "2\n").await?;
    ctl.expect("get --prefix greet", "").await
}

async fn leases(ctl: &Ctl<'_>) -> Result<()> {
    let granted = ctl.run("lease grant 100").await?;
    let id = granted.split(' ').nth(1).unwrap_or_default().to_owned();
    ensure!(
        granted == format!("lease {id} granted with TTL(100s)\n"),
        "grant printed {granted:?}"
    );
    ctl.expect(&format!("put leased x --lease={id}"), "OK\n")
        .await?;
    let kept = ctl.run(&format!("lease keep-alive --once {id}")).await?;
    ensure!(
        kept == format!("lease {id} keepalived with TTL(100)\n"),
        "keep-alive printed {kept:?}"
    );
    let left = ctl.run(&format!("lease timetolive {id} --keys")).await?;
    ensure!(
        left.contains("granted with TTL(100s)") && left.contains("attached keys([leased])"),
        "{left:?}"
    );
    ensure!(
        ctl.run("lease list").await?.contains(&id),
        "the lease is not listed"
    );
    ctl.expect(
        &format!("lease revoke {id}"),
        &format!("lease {id} revoked\n"),
    )
    .await?;
    ctl.expect("get leased", "").await
}

async fn locks(ctl: &Ctl<'_>) -> Result<()> {
    // The lock is held while the command runs.
    let output = ctl.run("lock mutex echo held").await?;
    ensure!(output == "held\n", "lock printed {output:?}");
    let mut holder = ctl.spawn("lock mutex")?;
    ensure!(holder.line().await?.starts_with("mutex/"), "no lock key");
    let mut leader = ctl.spawn("elect office me")?;
    ensure!(leader.line().await?.starts_with("office/"), "no office key");
    ensure!(leader.line().await? == "me", "not elected");
    let mut observer = ctl.spawn("elect --listen office")?;
    observer.line().await?;
    ensure!(observer.line().await? == "me", "not observed");
    observer.interrupt().await?;
    leader.interrupt().await?;
    holder.interrupt().await?;
    eventually(
        TIMEOUT,
        "the lock and the leadership are released",
        || async {
            let left = ctl.run("get --prefix mutex --keys-only").await?
                + &ctl.run("get --prefix office --keys-only").await?;
            ensure!(left.is_empty(), "{left:?} is left");
            Ok(())
        },
    )
    .await
}

/// Puts a key and returns the revision.
async fn put(ctl: &Ctl<'_>, line: &str) -> Result<String> {
    let output = ctl.run(&format!("put {line} --write-out=json")).await?;
    let header: serde_json::Value = serde_json::from_str(&output)?;
    Ok(header["header"]["revision"].to_string())
}

async fn watches(ctl: &Ctl<'_>) -> Result<()> {
    let first = put(ctl, "seen/a 1").await?;
    let mut watch = ctl.spawn(&format!("watch --prefix seen --prev-kv --rev={first}"))?;
    ctl.run("put seen/a 2").await?;
    ctl.run("del seen/a").await?;
    let expected = [
        "PUT", "seen/a", "1", "PUT", "seen/a", "1", "seen/a", "2", "DELETE", "seen/a", "2",
        "seen/a", "",
    ];
    // The first put has no previous value.
    for expected in expected {
        let line = watch.line().await?;
        ensure!(line == expected, "watch printed {line:?}, not {expected:?}");
    }
    watch.interrupt().await
}

async fn cluster(ctl: &Ctl<'_>, target: &Target, home: &Release) -> Result<()> {
    let health = ctl.run("endpoint health").await?;
    ensure!(health.contains("is healthy"), "{health:?}");
    let status = ctl.run("endpoint status").await?;
    ensure!(status.contains(&home.version.to_string()), "{status:?}");
    let members = ctl.run("member list").await?;
    let own = target.address().to_string();
    ensure!(
        members.contains("started") && members.contains(&own),
        "{members:?} does not name {own}"
    );
    // The member list must lead clients back to the gateway.
    let followed = ctl.run("endpoint status --cluster").await?;
    ensure!(followed.contains(&own), "{followed:?}");
    // clientv3 3.4 sends the whole URL as `:authority`.
    let by_url = Ctl {
        program: ctl.program,
        endpoints: format!("--endpoints=http://{own}"),
    };
    for line in ["endpoint status", "endpoint hashkv", "endpoint health"] {
        let output = by_url.run(line).await?;
        ensure!(output.contains(&own), "`etcdctl {line}` printed {output:?}");
    }
    let hash = ctl.run("endpoint hashkv").await?;
    ensure!(hash.contains(&own), "{hash:?}");
    Ok(())
}

async fn maintenance(ctl: &Ctl<'_>) -> Result<()> {
    ctl.expect("alarm list", "").await?;
    ctl.run("defrag").await?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("snapshot.db");
    ctl.run(&format!("snapshot save {}", file.display()))
        .await?;
    ensure!(file.metadata()?.len() > 4096, "the snapshot is too small");
    let revision = put(ctl, "compacted x").await?;
    ctl.expect(
        &format!("compaction {revision}"),
        &format!("compacted revision {revision}\n"),
    )
    .await
}
