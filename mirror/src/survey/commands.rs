//! The commands that make a cluster of one survivor again, as etcd's own tools want them.
//!
//! Two ways: its own data directory with `--force-new-cluster`, which keeps every committed entry of
//! its log, or a restore of its database file into a new directory, which leaves the old one as it
//! is. Pure.

use meridian_home::cluster::MemberInfo;
use serde::Serialize;

use super::MemberState;
use crate::bootstrap::shell_command;

/// Stands where only the operator knows the word.
const DATA_DIR: &str = "DATA_DIR";

/// A way to rebuild, with its commands in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Procedure {
    /// What it does, in a sentence.
    pub what: String,
    /// Command lines, or what to do by hand (those begin with `#`).
    pub commands: Vec<String>,
}

/// What is known of the survivor that a cluster is made of again.
#[derive(Clone, Copy, Debug)]
pub struct Rebuild<'a> {
    /// What it told.
    pub state: &'a MemberState,
    /// How the cluster knows it; none if nobody told.
    pub member: Option<&'a MemberInfo>,
    /// Its data directory; `DATA_DIR` is shown where it is not known.
    pub data_dir: Option<&'a str>,
}

impl Rebuild<'_> {
    /// Both ways.
    pub fn procedures(&self) -> [Procedure; 2] {
        [self.force(), self.restore()]
    }

    fn force(&self) -> Procedure {
        let name = self.name();
        let mut start = self.flags("etcd", self.data_dir());
        start.push("--force-new-cluster".to_owned());
        Procedure {
            what: format!(
                "Go on with {name} alone, from its own data directory: it keeps every entry that it knows as committed"
            ),
            commands: vec![
                "# stop etcd on every survivor, and keep a copy of each data directory".to_owned(),
                shell_command(&start),
                "# with the flags that it has now besides; when it serves, start it again without --force-new-cluster".to_owned(),
                format!(
                    "etcdctl --endpoints={} member add NAME --peer-urls=URL   # for each other, with an empty data directory",
                    self.client_url()
                ),
            ],
        }
    }

    fn restore(&self) -> Procedure {
        let (name, dir) = (self.name(), self.data_dir());
        let new = format!("{dir}.rebuilt");
        let mut restore: Vec<String> = self.tool().iter().map(ToString::to_string).collect();
        restore.extend([
            "snapshot".to_owned(),
            "restore".to_owned(),
            format!("{dir}/member/snap/db"),
            // A database that is no snapshot carries no hash of itself.
            "--skip-hash-check".to_owned(),
        ]);
        restore.extend(self.cluster_flags(&new));
        Procedure {
            what: format!(
                "Restore the database of {name} into a new directory; the old one stays. Stop etcd with SIGTERM first, or what it applied in its last 100 ms may be missing"
            ),
            commands: vec![
                "# stop etcd on every survivor".to_owned(),
                shell_command(&restore),
                shell_command(&self.flags("etcd", &new)),
                "# with the flags that it has now besides; then add the other members".to_owned(),
            ],
        }
    }

    /// 3.4 has no etcdutl.
    fn tool(&self) -> &'static [&'static str] {
        match self.state.version.starts_with("3.4.") {
            true => &["env", "ETCDCTL_API=3", "etcdctl"],
            false => &["etcdutl"],
        }
    }

    fn name(&self) -> String {
        match self.member {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            Some(_) | None => format!("{:x}", self.state.member_id),
        }
    }

    fn data_dir(&self) -> &str {
        self.data_dir.unwrap_or(DATA_DIR)
    }

    fn peer_urls(&self) -> String {
        let urls = self.member.map(|member| member.peer_urls.join(","));
        urls.unwrap_or_else(|| "PEER_URL".to_owned())
    }

    fn client_url(&self) -> String {
        let urls = self.member.and_then(|member| member.client_urls.first());
        urls.cloned().unwrap_or_else(|| "CLIENT_URL".to_owned())
    }

    fn cluster_flags(&self, dir: &str) -> Vec<String> {
        let (name, peers) = (self.name(), self.peer_urls());
        let initial: Vec<String> = peers
            .split(',')
            .map(|url| format!("{name}={url}"))
            .collect();
        vec![
            format!("--name={name}"),
            format!("--data-dir={dir}"),
            format!("--initial-cluster={}", initial.join(",")),
            format!("--initial-advertise-peer-urls={peers}"),
        ]
    }

    fn flags(&self, program: &str, dir: &str) -> Vec<String> {
        let (peers, client) = (self.peer_urls(), self.client_url());
        let mut words = vec![program.to_owned()];
        words.extend(self.cluster_flags(dir));
        words.push(format!("--listen-peer-urls={peers}"));
        words.push(format!("--listen-client-urls={client}"));
        words.push(format!("--advertise-client-urls={client}"));
        words
    }
}
