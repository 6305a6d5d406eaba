//! Starts the real hub of a simulated machine from the machine's layout, in the same way as the binary does.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use meridian_conf::{Conf, Environment, Inherited, NodeKind};
use meridian_home::{
    Durability,
    cluster::{Cluster, MemberInfo},
    durability::UngatedHome,
};
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use meridian_relay::PeerClient;
use meridian_revlog::Epoch;
use meridian_runtime::{TaskGroup, tls::reload_file};
use meridian_site::{Arbiter, Bucket, Clusters, Comparison, LostWrites, Outlook, Site, Threads};
use meridian_standby::{Standby, bootstrap::DirectSnapshots};

use super::data::Client;
use crate::{
    ArbiterBucket, HomeConnector, Layout, Record, SiteHub,
    disk::Disk,
    etcd::{Access, Kind, Launch, api::View, external::RepairCommand, files::DATA},
    hub::{HomeState, Hub},
    tests::state::Env,
};

const LOG_WINDOW_BYTES: usize = 8 << 20;

impl Env {
    pub(in crate::tests) async fn start_site(
        &self,
        record: &Record,
        tasks: &TaskGroup,
    ) -> Result<Arc<dyn Hub>> {
        let me = self.machine().id();
        let conf = self.conf()?;
        let layout = self.export(self.directory().layout(record)?)?;
        let own = layout.site().context("it is no hub")?;
        let uplink = layout
            .uplink(&conf, LOG_WINDOW_BYTES)
            .context("it has no links")?;
        let link = uplink.link.clone();
        let member = Client::new(self, self.host, Kind::Site);
        let standby = Standby {
            cluster: Cluster::new(member.clone(), None),
            members: vec![Cluster::new(member.clone(), None)],
        };
        let clusters = Clusters {
            clients: member.clone(),
            replication: standby.clone(),
            log: member,
            authority: standby,
            arbiter: self.connect_arbiter(record),
            home_login: None,
        };
        let site = own
            .start_hub(&conf, uplink, u64::MAX, clusters, Threads::shared(tasks))
            .await?;
        self.lock()?.run(self.host).site = Some(site.clone());
        let source = site.clone();
        let connect: HomeConnector = Box::new(move |tasks| {
            let others = source
                .config()
                .sites
                .iter()
                .filter(|(region, _)| **region != me.region);
            let hubs = others.flat_map(|(_, hubs)| hubs.clone()).collect();
            let peer = PeerClient::open(&link, &me, hubs, tasks)?;
            let home = Cluster::new(Arc::new(UngatedHome(peer.home(tasks))), None);
            Ok((home.clone(), Box::new(DirectSnapshots(home))))
        });
        Ok(Arc::new(RealHub {
            inner: SiteHub::new(site, &[], connect),
            env: self.clone(),
        }))
    }

    /// Applies `record` to a running hub that has followed `old`.
    pub(in crate::tests) async fn reconfigure_site(
        &self,
        site: &Site,
        old: &Record,
        record: &Record,
    ) -> Result<()> {
        let dir = self.directory();
        let layout = self.export(dir.layout(record)?)?;
        let (Layout::Site(old), Layout::Site(new)) = (dir.layout(old)?, &layout) else {
            bail!("it is no hub");
        };
        site.node()
            .add_hubs(layout.uplink_hubs(&site.config().region))
            .await;
        new.apply_to(site, &old, || Ok(self.connect_arbiter(record)))
    }

    fn connect_arbiter(&self, record: &Record) -> Arbiter {
        if let Some(bucket) = &record.bucket {
            return Arbiter::in_bucket(bucket.generation, self.connect_bucket(bucket));
        }
        let state = self.state.lock();
        let seats: Vec<_> = if record.uses_arbiter_cluster {
            record.arbiter().collect()
        } else {
            Vec::new()
        };
        let hosts = seats.into_iter().filter_map(|seat| {
            state
                .hosts
                .iter()
                .position(|host| host.machine.key == seat.key)
        });
        let members = hosts.map(|host| Cluster::new(Client::new(self, host, Kind::Arbiter), None));
        Arbiter::in_cluster(record.arbiter_generation, members.collect())
    }

    fn connect_bucket(&self, bucket: &ArbiterBucket) -> Bucket {
        let store = self.state.lock().data().bucket.clone();
        Bucket::new(&bucket.address.url, &bucket.object, Ok(store))
    }

    /// Returns the default settings of this machine.
    fn conf(&self) -> Result<Conf> {
        let me = self.machine().id();
        let mut values = toml::Table::new();
        for (key, value) in [
            ("node.name", me.name.as_str()),
            ("node.region", &me.region),
            // The simulation supplies the connections to etcd.
            ("home.endpoints", "http://etcd.invalid:2379"),
        ] {
            meridian_conf::insert(&mut values, key, value.into());
        }
        let environment = Environment {
            inherited: Inherited {
                kind: NodeKind::Site,
                values,
            },
            ..Environment::default()
        };
        let mut conf = meridian_conf::parse("", Path::new("simulation"), environment)?;
        conf.node.installation = Some(self.directory().path(""));
        Ok(conf)
    }

    /// Copies the files of a hub's links out of the simulated disk, and returns the layout with their real paths.
    fn export(&self, layout: Layout) -> Result<Layout> {
        let Layout::Site(mut site) = layout else {
            bail!("it is no hub");
        };
        let links = &mut site.links;
        let files = [
            &mut links.ca,
            &mut links.identity.cert,
            &mut links.identity.key,
        ];
        for file in files.into_iter().chain(&mut links.members) {
            let copy = self.real_path(file)?;
            fs::write(&copy, self.read(file)?)?;
            reload_file(&copy);
            *file = copy;
        }
        // The simulated network has no TCP, so the links reach each other directly.
        links.router = Arc::default();
        site.state_dir = self.real_path(&site.state_dir)?;
        Ok(Layout::Site(site))
    }

    fn real_path(&self, file: &Path) -> Result<PathBuf> {
        let dir = self.lock()?.data().dir.path().join(self.host.to_string());
        fs::create_dir_all(&dir)?;
        Ok(dir.join(file.file_name().context("it is no file")?))
    }
}

/// A [`SiteHub`], except for the operations that need etcd's database file or its ports.
struct RealHub {
    inner: SiteHub,
    env: Env,
}

#[async_trait]
impl Hub for RealHub {
    fn observe_members(&self, _: Option<(&Access, &View)>) {}

    fn open_bucket(&self, bucket: &ArbiterBucket) -> Bucket {
        self.env.connect_bucket(bucket)
    }

    async fn close_arbiter(&self, generation: i64) -> Result<()> {
        self.inner.close_arbiter(generation).await
    }

    fn closed_arbiter(&self) -> Option<i64> {
        self.inner.closed_arbiter()
    }

    async fn rewind(&self, _: LostWrites, _: &Path, _: Option<&Launch>) -> Result<()> {
        bail!("there is no database file")
    }

    async fn download(&self, dir: &Path, member: Option<&Launch>) -> Result<()> {
        let hubs: Vec<_> = {
            let state = self.env.lock()?;
            let site = |host: usize| {
                Some((
                    state.hosts[host].run.as_ref()?.site.clone()?,
                    state.voting(host, Kind::Site)?,
                ))
            };
            state.reachable(self.env.host).filter_map(site).collect()
        };
        let home = hubs.iter().find(|(site, _)| site.is_home());
        let (_, cluster) = home.context("there is no home")?;
        let head = self.env.lock()?.clusters[*cluster].head;
        self.env
            .create_cluster(member.context("it has no member")?, head, &dir.join(DATA))
    }

    async fn prepare_member_restart(&self) -> tokio_util::sync::DropGuard {
        self.inner.prepare_member_restart().await
    }

    async fn prepare_departure(&self) -> tokio_util::sync::DropGuard {
        self.inner.prepare_departure().await
    }

    fn is_home(&self) -> bool {
        self.inner.is_home()
    }

    fn linked_nodes(&self) -> Vec<String> {
        self.inner.linked_nodes()
    }

    fn newest_home(&self) -> Option<(Epoch, String)> {
        self.inner.newest_home()
    }

    async fn outlook(&self) -> Outlook {
        self.inner.outlook().await
    }

    fn epoch_at(&self, revision: Revision) -> Epoch {
        self.inner.epoch_at(revision)
    }

    fn claimable_epoch(&self, highest: Epoch) -> Epoch {
        self.inner.claimable_epoch(highest)
    }

    fn observe_epoch(&self, epoch: Epoch) {
        self.inner.observe_epoch(epoch)
    }

    async fn read_record(&self, durability: Durability) -> Result<Option<(Vec<u8>, Revision)>> {
        self.inner.read_record(durability).await
    }

    async fn write_record(
        &self,
        value: Vec<u8>,
        revision: Revision,
        durability: Durability,
    ) -> Result<bool> {
        self.inner.write_record(value, revision, durability).await
    }

    async fn home_members(&self) -> Result<Vec<MemberInfo>> {
        self.inner.home_members().await
    }

    async fn compare_with_home(&self) -> Result<Comparison> {
        self.inner.compare_with_home().await
    }

    async fn examine_home(&self, comparison: Comparison) -> Result<HomeState> {
        self.inner.examine_home(comparison).await
    }

    async fn is_restored(&self) -> Result<bool> {
        self.inner.is_restored().await
    }

    fn stands_in_for_bucket(&self) -> bool {
        self.inner.stands_in_for_bucket()
    }

    async fn is_paused(&self) -> bool {
        self.inner.is_paused().await
    }

    async fn save(&self, lost: LostWrites) -> Result<bool> {
        self.inner.save(lost).await
    }

    async fn close(&self, lost: LostWrites) {
        self.inner.close(lost).await
    }

    fn saved_files(&self) -> Vec<PathBuf> {
        self.inner.saved_files()
    }

    fn repair_command(&self) -> Option<&RepairCommand> {
        self.inner.repair_command()
    }
}
