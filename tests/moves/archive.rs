//! The archive in a directory: restores, damaged objects, gaps and retention. `bucket` has the faults of sites.

mod bucket;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use meridian_archive::{Archive, ArchiveStatus, Store, Target};
use meridian_etcd_api::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, PutRequest,
};
use meridian_history::{Past, Stamp};
use meridian_keyspace::{Change, KeyRange, LeaseId, Record, Revision};
use meridian_testkit::{MemberLayout, Release, process::Process};
use meridian_tests::{
    client::{Client, as_root},
    cluster::{Cluster, EtcdConfig},
    gateway::{Gateway, GatewayPlan, run_cli},
    plain_http, request, s3, users,
    wait::poll,
};
use tempfile::TempDir;

use crate::{Fields, contents, permit};

const KEY: &str = "a key that is long enough for an archive";

/// One etcd, and a gateway that archives it.
pub(crate) struct Archived {
    pub(crate) gateway: Gateway,
    /// Connected to etcd.
    pub(crate) client: Client,
    home: Cluster,
    dir: TempDir,
}

impl Archived {
    pub(crate) async fn start(retention: &str) -> Result<Self> {
        let config = EtcdConfig::new(Release::newest()?, 1).flag("--bcrypt-cost=4");
        let dir = TempDir::new()?;
        let home = Cluster::start(&config).await?;
        let key = dir.path().join("key");
        let client = home.connect(0)?;
        client.write("old", "x").await?;
        fs::write(&key, KEY)?;
        let url = format!("file://{}/archive", dir.path().display());
        let plan = GatewayPlan {
            home_lines: users::login_config(dir.path(), "root", users::PASSWORD)?,
            tables: format!(
                "[archive]\nurl = {url:?}\nkey_file = {key:?}\nretention = {retention:?}\n[audit]\nfile = {:?}",
                dir.path().join("audit")
            ),
            ..GatewayPlan::new(home.endpoints())
        };
        let this = Self {
            gateway: Gateway::start(&plan).await?,
            client,
            home,
            dir,
        };
        this.archived(2).await?;
        Ok(this)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn url(&self) -> String {
        format!("file://{}", self.path("archive").display())
    }

    fn open(&self) -> Result<Archive> {
        Ok(Archive::new(Store::open(
            &self.url(),
            Some(&self.path("key")),
            None,
        )?))
    }

    async fn archived(&self, revision: i64) -> Result<ArchiveStatus> {
        archived(self.gateway.admin, revision).await
    }

    /// Compacts two revisions while the node is down. Returns the last revision before them.
    pub(crate) async fn cause_gap(&mut self) -> Result<i64> {
        let before = self.client.revision().await?;
        self.archived(before).await?;
        self.gateway.process().kill();
        for _ in 0..3 {
            self.client.write("gap", "x").await?;
        }
        self.client.compact_at(before + 3).await?;
        self.gateway.restart()?;
        self.archived(before + 3).await.map(|_| before)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_and_undo_reach_into_the_archive() -> Result<()> {
    let mut all = Archived::start("1h").await?;
    let client = all.gateway.connect()?;
    let good = client.write("app/a", "1").await?;
    client.delete(request::delete_all(&"app/".into())).await?;
    let last = client.write("other", "x").await?;
    all.archived(last).await?;
    // The new process has no times or authors, whether or not etcd has the revisions.
    all.gateway.restart()?;
    all.gateway.ready().await?;
    let admin = format!("--admin={}", all.gateway.admin);
    let (_, before) = run_cli(&["history", "app/a", "--json", &admin], &[])?;
    let count = |field| before.matches(field).count();
    ensure!(
        [count("\"time\":\"2"), count("\"address\":")] == [2, 2],
        "{before}"
    );
    all.gateway.process().kill();
    all.client.compact_at(last).await?;
    all.gateway.restart()?;
    all.gateway.ready().await?;
    for (line, expected) in [
        (
            "history app/a".to_owned(),
            "delete  app/a\n  from 127.0.0.1",
        ),
        (
            format!("undo --prefix app/ --to-revision {good} --yes"),
            "Changed 1 keys",
        ),
    ] {
        let line = format!("{line} --admin {}", all.gateway.admin);
        let (code, output) = run_cli(&line.split(' ').collect::<Vec<_>>(), &[])?;
        ensure!(
            code == Some(0) && output.contains(expected),
            "{line}: {output}"
        );
    }
    let found = all.client.range(request::list(&"app/".into())).await?.kvs;
    ensure!(found.len() == 1 && found[0].value == "1", "{found:?}");
    Ok(())
}

async fn status(admin: std::net::SocketAddr) -> Result<ArchiveStatus> {
    let mut status = plain_http::admin_json(admin, "/status.json").await?;
    Ok(serde_json::from_value(status["archive"].take())?)
}

/// Waits until `revision` can be restored.
async fn archived(admin: std::net::SocketAddr, revision: i64) -> Result<ArchiveStatus> {
    poll("the archive has the revision", || async {
        let status = status(admin).await?;
        ensure!(
            status.is_restorable
                && status
                    .windows
                    .last()
                    .is_some_and(|last| last.last >= revision),
            "{status:?}"
        );
        Ok(status)
    })
    .await
}

/// Makes random writes of every kind, and returns the last revision. Lease `id` gets the TTL `id`.
async fn write(client: &Client, id: i64, random: &mut fastrand::Rng) -> Result<i64> {
    client
        .lease_grant(LeaseGrantRequest { id, ttl: id })
        .await?;
    for _ in 0..20 {
        let key = format!("k/{}/{}", random.u8(..4), random.u8(..4));
        let put = request::put(key.clone(), "v".repeat(random.usize(..6_000)));
        match random.u8(..10) {
            0 => drop(
                client
                    .delete(request::delete_all(&key[..4].to_owned().into()))
                    .await?,
            ),
            1 => _ = client.remove(key).await?,
            2 | 3 => drop(client.put(PutRequest { lease: id, ..put }).await?),
            4 => drop(
                client
                    .txn(request::txn(vec![
                        request::op_put_request(put),
                        request::op_put("other", key),
                    ]))
                    .await?,
            ),
            _ => drop(client.put(put).await?),
        }
    }
    client.write("last", id.to_string()).await
}

/// An etcd on the result of `meridian restore`.
struct Restored {
    client: Client,
    url: String,
    _etcd: Process,
    _dir: TempDir,
}

impl Restored {
    async fn start(release: &Release, (url, key): (&str, &Path), target: &[&str]) -> Result<Self> {
        let dir = TempDir::new()?;
        let member = MemberLayout::new("restored", dir.path())?;
        let options = [
            format!("--from={url}"),
            format!("--key-file={}", key.display()),
            format!("--data-dir={}", member.data_dir.display()),
            format!("--member=restored={}", member.peer_url),
            format!("--tool={}", release.restore_tool().display()),
        ];
        let (code, output) = run_cli(
            &[
                &["restore"][..],
                target,
                &options.each_ref().map(String::as_str),
            ]
            .concat(),
            &s3::CREDENTIALS,
        )?;
        ensure!(code == Some(0), "{output}");
        let mut command = member.command(&release.etcd, std::slice::from_ref(&member));
        command.args(["--heartbeat-interval=10", "--election-timeout=100"]);
        let mut etcd = Process::spawn("etcd", &mut command, &dir.path().join("log"))?;
        let url = format!("http://{}", member.client);
        let client = Client::connect(&as_root(&url))?;
        let open = Client::connect(&url)?;
        etcd.wait_ready(|| async { open.revision().await.or(client.revision().await).map(drop) })
            .await?;
        let client = if open.revision().await.is_ok() {
            open
        } else {
            client
        };
        Ok(Self {
            client,
            url,
            _etcd: etcd,
            _dir: dir,
        })
    }

    /// The leases with their TTLs.
    async fn leases(&self) -> Result<BTreeSet<(i64, i64)>> {
        leases(&self.client).await
    }

    /// Compares the keys and leases with those that [`write`] has left at `home` at `revision`.
    async fn equals(&self, home: &Client, revision: i64) -> Result<()> {
        self.has(home, revision, &contents(home, revision).await?)
            .await
    }

    async fn has(
        &self,
        home: &Client,
        revision: i64,
        expected: &BTreeMap<Vec<u8>, Fields>,
    ) -> Result<()> {
        ensure!(
            contents(&self.client, 0).await? == *expected,
            "the keys of revision {revision} differ"
        );
        let ids: BTreeSet<_> = expected.values().map(|fields| fields.4).collect();
        for id in ids.into_iter().filter(|id| *id != 0) {
            let lease = self
                .client
                .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
                .await?;
            let keys = expected.values().filter(|fields| fields.4 == id).count();
            ensure!(
                (lease.granted_ttl, lease.keys.len()) == (id, keys),
                "{lease:?}"
            );
        }
        ensure!(
            self.client.write("new", "x").await? > home.revision().await?,
            "the revision went back"
        );
        Ok(())
    }
}

/// The clients' leases, with their TTLs.
async fn leases(client: &Client) -> Result<BTreeSet<(i64, i64)>> {
    let mut all = BTreeSet::new();
    for lease in client.lease_leases(LeaseLeasesRequest {}).await?.leases {
        let request = LeaseTimeToLiveRequest {
            id: lease.id,
            keys: false,
        };
        all.insert((
            lease.id,
            client.lease_time_to_live(request).await?.granted_ttl,
        ));
    }
    all.retain(|(id, _)| LeaseId::new(*id) != LeaseId::PARITY_MARKER);
    Ok(all)
}

async fn keys_at(archive: &Archive, range: &KeyRange, revision: Revision) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    let mut keep = |record| {
        records.push(record);
        Ok(())
    };
    archive.keys_at(range, revision, &mut keep).await?;
    Ok(records)
}

async fn changes(
    archive: &Archive,
    range: &KeyRange,
    after: Revision,
    until: Revision,
) -> Result<Vec<(Change, Stamp)>> {
    let mut changes = Vec::new();
    let mut keep = |change| {
        changes.push(change);
        Ok(())
    };
    let budget = meridian_history::Budget::new(64 << 20);
    archive
        .changes(range, after, until, &budget, &mut keep)
        .await?;
    Ok(changes)
}

/// The archive reads the end of a long history twice, instead of keeping it.
#[tokio::test]
async fn a_long_history_has_every_change_with_the_previous_value() -> Result<()> {
    let source = Archived::start("7days").await?;
    let mut last = 0;
    for n in 0..24 {
        last = source
            .client
            .write(if n < 22 { "new" } else { "old" }, vec![n; 1 << 20])
            .await?;
    }
    source.archived(last).await?;
    let all = changes(
        &source.open()?,
        &KeyRange::all(),
        Revision::new(2),
        Revision::new(last),
    )
    .await?;
    let first = |record: &Record| record.fields().value[0];
    let events = all.iter().flat_map(|(change, _)| &change.events);
    let found: Vec<_> = events
        .map(|event| (event.previous.as_ref().map(first), first(&event.record)))
        .collect();
    let expected = (0..24_u8).map(|n| {
        (
            if n == 22 {
                Some(b'x')
            } else {
                n.checked_sub(1)
            },
            n,
        )
    });
    ensure!(found == expected.collect::<Vec<_>>(), "{found:?}");
    Ok(())
}

fn fields(records: &[Record]) -> BTreeMap<Vec<u8>, Fields> {
    let each = records.iter().map(Record::fields).map(|fields| {
        (
            fields.key.to_vec(),
            (
                fields.value.to_vec(),
                fields.create_revision.get(),
                fields.mod_revision.get(),
                fields.version,
                fields.lease.get(),
            ),
        )
    });
    each.collect()
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let all = fs::read_dir(dir.join("log"))?.chain(fs::read_dir(dir.join("data"))?);
    let mut all = all
        .map(|file| Ok(file?.path()))
        .collect::<Result<Vec<_>>>()?;
    all.retain(|path| !path.to_string_lossy().contains('#'));
    all.sort();
    Ok(all)
}

#[tokio::test]
async fn every_etcd_release_starts_with_the_keys_leases_and_users_of_a_time() -> Result<()> {
    let _permit = permit().await;
    let mut random = fastrand::Rng::with_seed(1);
    let source = Archived::start("7days").await?;
    let archive = source.open()?;
    let ended = source.client.grant(900).await?;
    let early = write(&source.client, 1_000, &mut random).await?;
    // Once this lease is archived, the archiver has listed the leases at the revision `early`.
    source.client.grant(901).await?;
    let early_leases = leases(&source.client).await?;
    let is_archived = async |revision, leases: &BTreeSet<_>, has_users| {
        let (plan, image) = archive.restore(Target::Latest, None, &|_, _| ()).await?;
        let found: BTreeSet<_> = image
            .leases
            .iter()
            .map(|(id, ttl)| (id.get(), *ttl))
            .collect();
        ensure!(
            (plan.revision, &found, image.users.inventory.enabled) == (revision, leases, has_users),
            "{plan:?}"
        );
        Ok(())
    };
    poll("the leases are archived", || {
        is_archived(early, &early_leases, false)
    })
    .await?;
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    users::add_reader(&source.client, "reader", &["old", "last"]).await?;
    let root = users::enable(&source.home).await?;
    let last = write(&root, 1_001, &mut random).await?;
    root.revoke(ended).await?;
    root.grant(902).await?;
    let last_leases = leases(&root).await?;
    poll("the users are archived", || {
        is_archived(last, &last_leases, true)
    })
    .await?;

    let url = source.url();
    let key = source.path("key");
    for release in Release::tested()? {
        let restored = Restored::start(release, (&url, &key), &[]).await?;
        restored.equals(&root, last).await?;
        ensure!(restored.leases().await? == last_leases);
        ensure!(users::describe(&restored.client).await? == users::describe(&root).await?);
        let anonymous = Client::connect(&restored.url)?;
        let reader = users::login(&anonymous, "reader").await?;
        ensure!(
            anonymous.range(request::get("old")).await.is_err()
                && reader.write("old", "x").await.is_err()
        );
        ensure!(reader.range(request::get("old")).await?.count == 1);
    }
    let restored = Restored::start(Release::newest()?, (&url, &key), &["--to", &time]).await?;
    restored.equals(&root, early).await?;
    ensure!(users::describe(&restored.client).await? == users::describe(&root).await?);
    let anonymous = Client::connect(&restored.url)?;
    ensure!(anonymous.range(request::get("old")).await.is_err());

    let with_old_users = ["--to", &time, "--old-users"];
    let restored = Restored::start(Release::newest()?, (&url, &key), &with_old_users).await?;
    restored.equals(&root, early).await?;
    // The lease of the next write was granted at the same revision.
    ensure!(&restored.leases().await? - &BTreeSet::from([(1_001, 1_001)]) == early_leases);
    ensure!(users::describe(&restored.client).await?.is_empty());

    for file in files(&source.path("archive"))? {
        ensure!(!String::from_utf8_lossy(&fs::read(file)?).contains("\"writer\""));
    }
    let (code, output) = run_cli(&["restore", "--from", &url, "--dry-run"], &[])?;
    ensure!(
        code == Some(1) && output.contains("no key is given"),
        "{output}"
    );
    Ok(())
}

#[tokio::test]
async fn a_damaged_object_is_named_and_never_gives_wrong_keys() -> Result<()> {
    let _permit = permit().await;
    let mut random = fastrand::Rng::with_seed(2);
    let (mut source, mut other) =
        tokio::try_join!(Archived::start("7days"), Archived::start("7days"))?;
    let mut expected = BTreeMap::from([(2, contents(&source.client, 2).await?)]);
    for id in 1_000..1_002 {
        let last = write(&source.client, id, &mut random).await?;
        other
            .archived(write(&other.client, id, &mut random).await?)
            .await?;
        source.archived(last).await?;
        for revision in [last - 7, last] {
            expected.insert(revision, contents(&source.client, revision).await?);
        }
    }
    source.gateway.process().kill();
    other.gateway.process().kill();
    let all = files(&source.path("archive"))?;
    let foreign = files(&other.path("archive"))?;
    let mut failures = 0;
    for (index, file) in all.iter().enumerate() {
        let name = file
            .strip_prefix(source.path("archive"))?
            .display()
            .to_string();
        let good = fs::read(file)?;
        let flipped = |at: usize| Some([&good[..at], &[!good[at]], &good[at + 1..]].concat());
        let damaged = [
            None,
            Some(Vec::new()),
            Some(good[..good.len() - 1].to_vec()),
            flipped(40),
            flipped(good.len() - 20),
            Some(fs::read(&all[(index + 1) % all.len()])?),
            Some(fs::read(&foreign[index.min(foreign.len() - 1)])?),
        ];
        for bytes in damaged {
            // Nothing shows that a newest object has existed.
            let is_evident = bytes.is_some() || index + 1 < all.len();
            bytes.map_or_else(|| fs::remove_file(file), |bytes| fs::write(file, bytes))?;
            let archive = source.open()?;
            for (revision, keys) in &expected {
                match archive
                    .restore(Target::Revision(*revision), None, &|_, _| ())
                    .await
                {
                    Ok((_, image)) => ensure!(
                        fields(&image.records) == *keys,
                        "{name} changed revision {revision}"
                    ),
                    Err(error) => {
                        let error = error.to_string();
                        ensure!(
                            (error.contains(&name) || !is_evident) && error.contains("can restore"),
                            "{name}: {error}"
                        );
                        failures += 1;
                    }
                }
            }
        }
        fs::write(file, good)?;
    }
    ensure!(failures > 20, "the damage had no effect");

    // With its data, no part of the other archive's log passes for this one's.
    let copy = |file: &PathBuf| {
        let target = source
            .path("archive")
            .join(file.strip_prefix(other.path("archive"))?);
        let old = fs::read(&target).ok();
        fs::copy(file, &target)?;
        anyhow::Ok((target, old))
    };
    let (data, log): (Vec<_>, Vec<_>) = foreign
        .iter()
        .partition(|file| file.parent().is_some_and(|dir| dir.ends_with("data")));
    data.into_iter().try_for_each(|file| copy(file).map(drop))?;
    let mut refusals = 0;
    for file in log {
        let (target, old) = copy(file)?;
        let archive = source.open()?;
        let restored = archive.restore(Target::Revision(2), None, &|_, _| ()).await;
        refusals += usize::from(
            restored.is_err_and(|error| error.to_string().contains("its own archive.url")),
        );
        old.map_or_else(|| fs::remove_file(&target), |old| fs::write(&target, old))?;
    }
    ensure!(refusals > 0, "the other archive's snapshot was not noticed");
    Ok(())
}

#[tokio::test]
async fn merging_and_retention_keep_the_window_and_a_gap_is_reported() -> Result<()> {
    let _permit = permit().await;
    let mut random = fastrand::Rng::with_seed(3);
    let mut source = Archived::start("10s").await?;
    let now = || anyhow::Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);
    let mut id = 1_000;
    let archive = source.open()?;
    let is_merged = |file: &PathBuf| {
        let name = file
            .file_name()
            .and_then(|name| name.to_str()?.split_once('-'));
        name.is_some_and(|(first, last)| first.len() == last.len() && first != last)
    };
    source
        .client
        .lease_grant(LeaseGrantRequest { id, ttl: id })
        .await?;
    let (last, window) = loop {
        id += 1;
        let last = write(&source.client, id, &mut random).await?;
        let status = source.archived(last).await?;
        ensure!(
            status.windows.len() == 1 && status.problems.is_empty() && id < 1_200,
            "{status:?}"
        );
        if status.windows[0].first > 2 && files(&source.path("archive"))?.iter().any(is_merged) {
            ensure!(
                status
                    .last_test
                    .is_some_and(|test| test.revision > status.windows[0].first)
            );
            break (last, status.windows[0]);
        }
    };
    source.gateway.process().kill();
    ensure!(
        window.from_ms + 10_000 <= now()?,
        "the retention has cut into the window"
    );
    // The objects in which the first leases were listed have expired.
    let (_, image) = archive.restore(Target::Latest, None, &|_, _| ()).await?;
    let found: BTreeSet<_> = image
        .leases
        .iter()
        .map(|(id, ttl)| (id.get(), *ttl))
        .collect();
    ensure!(
        (1_000..1_002).all(|id| found.contains(&(id, id))),
        "{found:?}"
    );

    // Following the changes from the oldest state gives each state of the home.
    // The kill may have interrupted the deletion of an older window.
    let range = KeyRange::prefix(b"k/");
    let reach = archive.reach().await?.pop().context("no window")?;
    ensure!(reach.last.get() == last && reach.first.get() < last);
    let oldest = keys_at(&archive, &range, reach.first).await?;
    let mut state: BTreeMap<_, _> = oldest
        .into_iter()
        .map(|record| (record.key().to_vec(), record))
        .collect();
    let mut after = reach.first;
    while after < reach.last {
        let until = reach.last.min(Revision::new(after.get() + 40));
        for (change, stamp) in changes(&archive, &range, after, until).await? {
            let time = stamp.time_ms.context("the change has no time")?;
            if random.u8(..16) == 0 {
                ensure!(archive.revision_at(time).await? >= Some(change.revision));
                ensure!(archive.revision_at(time - 1).await? < Some(change.revision));
            }
            for event in change.events {
                ensure!(state.remove(event.record.key()) == event.previous);
                if !event.record.is_tombstone() {
                    state.insert(event.record.key().to_vec(), event.record);
                }
            }
        }
        after = until;
        let mut expected = contents(&source.client, after.get()).await?;
        expected.retain(|key, _| range.contains(key));
        ensure!(fields(&state.values().cloned().collect::<Vec<_>>()) == expected);
        ensure!(fields(&keys_at(&archive, &range, after).await?) == expected);
    }

    source.gateway.restart()?;
    let before = source.cause_gap().await?;
    let problems = source.archived(before + 3).await?.problems;
    // The older window must not expire before it is read.
    source.gateway.process().kill();
    ensure!(
        meridian_problems::Problem::join(&problems).contains(&format!(
            "revisions {} to {}",
            before + 1,
            before + 2
        )),
        "{problems:?}"
    );
    for (offset, exists) in [(0, true), (1, false), (3, true)] {
        ensure!(
            keys_at(&archive, &range, Revision::new(before + offset))
                .await
                .is_ok()
                == exists
        );
    }
    Ok(())
}
