//! The options of a bootstrap, and its last step: turning the home's snapshot into data directories for the standby's members.
//!
//! Members on this machine are restored with etcd's own tool. For all other members, and for starting etcd, the bootstrap builds
//! shell commands that the operator runs. A directory is created and deleted under a temporary name, so a data directory under its
//! final name is always complete.

use std::{
    collections::HashSet,
    fs,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use meridian_runtime::address::{Endpoint, is_word};

use super::{
    download::BootstrapProgress,
    error::{BootstrapError, MemberError, Result, io_error},
    state::{Files, RestoredDir, State, ignore_missing, with_suffix},
    tool::Tool,
};

/// The `--max-request-bytes` of a standby: etcd's default, plus about 4 KiB for the guard key that the mirror adds to each
/// transaction.
const STANDBY_REQUEST_BYTES: u64 = 1_577_000;

/// Flags for `https` URLs, with placeholder file names.
const PEER_TLS: &[&str] = &[
    "--peer-cert-file=PEER.crt",
    "--peer-key-file=PEER.key",
    "--peer-trusted-ca-file=PEER-CA.crt",
    "--peer-client-cert-auth",
];
const CLIENT_TLS: &[&str] = &["--cert-file=SERVER.crt", "--key-file=SERVER.key"];

const CLIENT_AUTH: &[&str] = &["--client-cert-auth", "--trusted-ca-file=CLIENT-CA.crt"];

/// Options for a bootstrap.
#[derive(Clone, Debug)]
pub struct BootstrapOptions {
    /// The path of the snapshot file.
    pub file: PathBuf,
    /// The time to add to each lease's TTL.
    pub hold: Duration,
    /// The standby's members.
    pub members: Vec<Member>,
    /// The members to restore on this machine. For the others, commands are returned.
    pub local: Option<LocalMembers>,
    /// The start of the standby's `--initial-cluster-token`; the snapshot's checksum is appended.
    pub token: String,
    /// The members' client URLs, in the same order. Unless there is one URL per member, only their scheme is used.
    pub client_urls: Vec<String>,
    /// Whether the members admit only clients with a certificate.
    pub requires_client_certificates: bool,
    /// The path of etcdutl or etcdctl. By default, `PATH` is searched.
    pub tool: Option<PathBuf>,
    /// Whether to download a snapshot.
    pub fetch: Fetch,
}

/// When to download a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// Download unless an interrupted run has left a usable snapshot.
    IfNeeded,
    /// Always download.
    Fresh,
    /// Never download. The file was prepared on another machine.
    Copied,
}

/// A member of the standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's name.
    pub name: String,
    /// The member's peer URL.
    pub peer_url: String,
}

impl FromStr for Member {
    type Err = MemberError;

    fn from_str(text: &str) -> Result<Self, MemberError> {
        let parsed = text.split_once('=').filter(|(name, url)| {
            is_word(name, "-_.")
                && !name.trim_matches('.').is_empty()
                && url.parse::<Endpoint>().is_ok()
        });
        let (name, url) = parsed.ok_or_else(|| MemberError::Malformed(text.to_owned()))?;
        Ok(Self {
            name: name.to_owned(),
            peer_url: url.to_owned(),
        })
    }
}

/// The members to restore on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalMembers {
    /// The data directory. If the cluster has several members, each gets a subdirectory.
    pub data_dir: PathBuf,
    /// The members' names. Empty for all.
    pub only: Vec<String>,
}

/// The shell commands that set up one member.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Commands {
    /// The member's name.
    pub member: String,
    /// The command that creates the member's data directory. `None` if the directory already exists.
    pub restore: Option<String>,
    /// The command that starts the member.
    pub start: String,
}

impl BootstrapOptions {
    /// Checks that the members are distinct, and that their data directories do not exist.
    pub fn check_new(&self) -> Result<()> {
        self.check_members()?;
        let mut dirs = self.local_members().into_iter().map(|(_, dir)| dir);
        let existing =
            dirs.find(|dir| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()));
        existing.map_or(Ok(()), |dir| Err(BootstrapError::Exists(dir)))
    }

    /// Restores the local members from the result of [`Image::write`](super::Image::write). Returns the commands that the operator
    /// still has to run. `quota` is the cluster's quota in bytes.
    pub async fn restore_image(
        &self,
        tool: &Tool,
        sha256: &str,
        quota: i64,
    ) -> Result<Vec<Commands>> {
        let cluster = self.initial_cluster();
        let token = self.token_for(sha256);
        let mut restored = Vec::new();
        for (member, dir) in self.local_members() {
            let new = with_suffix(dir.components().as_path(), ".restoring");
            ignore_missing(&new, fs::remove_dir_all)?;
            let arguments = restore_arguments(&self.file, member, &cluster, &token, &new);
            let input = fs::File::open(&self.file).map_err(io_error(&self.file))?;
            tool.run(&arguments, input).await?;
            fs::rename(&new, &dir).map_err(io_error(&dir))?;
            restored.push(dir);
        }
        Ok(self.commands(&tool.path, sha256, &restored, quota))
    }

    pub(super) fn check_members(&self) -> Result<(), MemberError> {
        let mut names = HashSet::new();
        let mut urls = HashSet::new();
        for Member { name, peer_url } in &self.members {
            if !names.insert(name) || !urls.insert(peer_url) {
                return Err(MemberError::Duplicate(name.clone()));
            }
        }
        let mut only = self.local.iter().flat_map(|local| &local.only);
        match only.find(|name| !names.contains(name)) {
            _ if names.is_empty() => Err(MemberError::None),
            Some(unknown) => Err(MemberError::Unknown(unknown.clone())),
            None => Ok(()),
        }
    }

    pub(super) fn local_members(&self) -> Vec<(&Member, PathBuf)> {
        let only = self.local.as_ref().map(|local| &local.only);
        let is_local =
            |m: &&Member| only.is_some_and(|only| only.is_empty() || only.contains(&m.name));
        let local = self.members.iter().filter(is_local);
        local.map(|m| (m, self.data_dir(m))).collect()
    }

    /// Returns whether some members, but not all, are restored on this machine.
    pub(super) fn is_partial(&self) -> bool {
        (1..self.members.len()).contains(&self.local_members().len())
    }

    fn data_dir(&self, member: &Member) -> PathBuf {
        match &self.local {
            Some(local) if self.members.len() > 1 => local.data_dir.join(&member.name),
            Some(local) => local.data_dir.clone(),
            // etcd's own default.
            None => format!("{}.etcd", member.name).into(),
        }
    }

    fn initial_cluster(&self) -> String {
        let named = |member: &Member| format!("{}={}", member.name, member.peer_url);
        self.members.iter().map(named).collect::<Vec<_>>().join(",")
    }

    /// The cluster token for a snapshot. etcd derives the cluster id from it, so a rebuilt cluster
    /// differs from its predecessor. Members restored from different snapshots reject each other.
    fn token_for(&self, sha256: &str) -> String {
        format!("{}-{sha256:.8}", self.token)
    }

    /// Returns whether `dir` was restored from this snapshot with these options.
    pub(super) fn is_current(&self, dir: &Path, restored: &RestoredDir, sha256: &str) -> bool {
        let mut members = self.members.iter();
        members.any(|m| self.data_dir(m) == dir && restored.origin == self.origin(m, sha256))
    }

    fn origin(&self, member: &Member, sha256: &str) -> String {
        let cluster = self.initial_cluster();
        let token = self.token_for(sha256);
        format!("{sha256} for {} of {cluster}, {token}", member.name)
    }

    pub(super) fn commands(
        &self,
        tool: &Path,
        sha256: &str,
        restored: &[PathBuf],
        quota: i64,
    ) -> Vec<Commands> {
        let cluster = self.initial_cluster();
        let token = self.token_for(sha256);
        // Prefer the etcd next to the restore tool. `PATH` may have no etcd, or an etcd that is too old for the data that the tool
        // writes.
        let etcd = Some(tool.with_file_name("etcd")).filter(|beside| beside.is_file());
        let etcd = etcd.unwrap_or("etcd".into());
        let commands = self.members.iter().enumerate().map(|(index, member)| {
            let dir = self.data_dir(member);
            let mut restore = restore_arguments(&self.file, member, &cluster, &token, &dir);
            restore.insert(0, tool.display().to_string());
            Commands {
                member: member.name.clone(),
                restore: if restored.contains(&dir) {
                    None
                } else {
                    Some(shell_command(&restore))
                },
                start: shell_command(&self.start_command(&etcd, index, &token, quota)),
            }
        });
        commands.collect()
    }

    fn start_command(&self, etcd: &Path, index: usize, token: &str, quota: i64) -> Vec<String> {
        let member = &self.members[index];
        let peer = &member.peer_url;
        let dir = self.data_dir(member);
        let client = if self.client_urls.len() == self.members.len() {
            self.client_urls[index].clone()
        } else {
            let mut urls = self.client_urls.iter().chain([peer]);
            let is_encrypted = urls.any(|url| url.starts_with("https:"));
            let scheme = if is_encrypted { "https" } else { "http" };
            let default = |url: Endpoint| format!("{scheme}://{}", url.address().with_port(2379));
            peer.parse().map(default).unwrap_or_default()
        };
        let mut words = vec![etcd.display().to_string()];
        for (flag, value) in [
            ("name", member.name.as_str()),
            ("data-dir", &dir.display().to_string()),
            ("listen-peer-urls", &listen_url(peer)),
            ("initial-advertise-peer-urls", peer),
            ("listen-client-urls", &listen_url(&client)),
            ("advertise-client-urls", &client),
            ("initial-cluster", &self.initial_cluster()),
            ("initial-cluster-token", token),
            ("max-request-bytes", &STANDBY_REQUEST_BYTES.to_string()),
            ("quota-backend-bytes", &quota.to_string()),
        ] {
            words.push(format!("--{flag}={value}"));
        }
        for (url, flags) in [(peer, PEER_TLS), (&client, CLIENT_TLS)] {
            if url.starts_with("https:") {
                words.extend(flags.iter().map(ToString::to_string));
            }
        }
        if self.requires_client_certificates && client.starts_with("https:") {
            words.extend(CLIENT_AUTH.iter().map(ToString::to_string));
        }
        words
    }

    /// Creates the local data directories that do not exist yet.
    pub(super) async fn restore(
        &self,
        files: &Files,
        state: &mut State,
        tool: &Tool,
        progress: &dyn BootstrapProgress,
    ) -> Result<()> {
        let sha256 = state.sha256.clone().unwrap_or_default();
        let cluster = self.initial_cluster();
        let token = self.token_for(&sha256);
        state
            .restored
            .retain(|dir, restored| self.is_current(dir, restored, &sha256));
        for (member, dir) in self.local_members() {
            if dir.exists() {
                if !state.restored.contains_key(&dir) {
                    return Err(BootstrapError::Exists(dir));
                }
                progress.note(&format!("{} is already restored", dir.display()));
                continue;
            }
            progress.step(&format!(
                "restoring member {} to {}",
                member.name,
                dir.display()
            ));
            if let Some(parent) = dir.parent() {
                fs::create_dir_all(parent).map_err(io_error(parent))?;
            }
            let new = with_suffix(&dir, &format!(".new-{:08x}", fastrand::u32(..)));
            state.temporary_dirs.push(new.clone());
            files.save(state)?;
            let arguments = restore_arguments(&files.ready, member, &cluster, &token, &new);
            tool.run(&arguments, files.share_lock()?).await?;
            let restored = RestoredDir::new(self.origin(member, &sha256), &new)?;
            state.restored.insert(dir.clone(), restored);
            files.save(state)?;
            fs::rename(&new, &dir).map_err(io_error(&dir))?;
            state.temporary_dirs.retain(|known| *known != new);
            files.save(state)?;
        }
        Ok(())
    }
}

/// Removes unused data directories of an earlier run, and its temporary directories.
pub(super) fn remove_data_dirs(files: &Files, state: &mut State, dirs: &[PathBuf]) -> Result<()> {
    for dir in dirs {
        // etcd may have been started since the plan was made.
        let restored = state.restored.get(dir);
        if !restored.is_some_and(|restored| restored.is_unused(dir).unwrap_or(false)) {
            return Err(BootstrapError::Used(dir.clone()));
        }
        let temporary = with_suffix(dir, &format!(".old-{:08x}", fastrand::u32(..)));
        state.temporary_dirs.push(temporary.clone());
        files.save(state)?;
        fs::rename(dir, &temporary).map_err(io_error(dir))?;
    }

    for temporary in state.temporary_dirs.drain(..) {
        ignore_missing(&temporary, fs::remove_dir_all)?;
    }
    Ok(())
}

fn restore_arguments(
    file: &Path,
    member: &Member,
    cluster: &str,
    token: &str,
    dir: &Path,
) -> Vec<String> {
    let file = file.to_string_lossy();
    let dir = dir.to_string_lossy();
    let flags = [
        ["--name", &member.name],
        ["--initial-cluster", cluster],
        ["--initial-cluster-token", token],
        ["--initial-advertise-peer-urls", &member.peer_url],
        ["--data-dir", &dir],
    ];
    let words = [&["snapshot", "restore", &file], flags.as_flattened()].concat();
    words.into_iter().map(str::to_owned).collect()
}

/// Joins words into a shell command, with quotes where needed.
pub fn shell_command(words: &[String]) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    let quoted = words.iter().map(|word| {
        if !word.is_empty() && word.chars().all(is_safe) {
            word.clone()
        } else {
            format!("'{}'", word.replace('\'', "'\\''"))
        }
    });
    quoted.collect::<Vec<_>>().join(" ")
}

/// Returns the URL to listen on for an advertised `url`. etcd can listen only on IP addresses and `localhost`, so any other host
/// becomes `0.0.0.0`.
fn listen_url(url: &str) -> String {
    match url.parse::<Endpoint>() {
        Ok(named) if named.address().ip().is_none() && named.host() != "localhost" => {
            format!("{}://0.0.0.0:{}", named.scheme(), named.port())
        }
        _ => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(members: &[&str], only: &str) -> BootstrapOptions {
        BootstrapOptions {
            file: "/s/f.db".into(),
            hold: Duration::ZERO,
            members: members.iter().map(|text| text.parse().unwrap()).collect(),
            local: Some(LocalMembers {
                data_dir: "/var/lib/my etcd".into(),
                only: vec![only.to_owned()],
            }),
            token: "t".to_owned(),
            client_urls: Vec::new(),
            requires_client_certificates: true,
            tool: None,
            fetch: Fetch::Fresh,
        }
    }

    #[test]
    fn member_starts_with_the_etcd_beside_the_tool() {
        let dir = tempfile::tempdir().unwrap();
        let options = options(&["a=http://10.0.0.1:2380"], "a");
        let program = || {
            let commands = options.commands(&dir.path().join("etcdutl"), "ff", &[], 7);
            PathBuf::from(commands[0].start.split(' ').next().unwrap())
        };
        assert_eq!(program(), Path::new("etcd"));
        fs::write(dir.path().join("etcd"), "").unwrap();
        assert_eq!(program(), dir.path().join("etcd"));
    }

    #[test]
    fn commands_are_complete_and_quoted() {
        let options = options(&["a=http://10.0.0.1:2380", "b=http://10.0.0.2:2380"], "a");
        let commands = options.commands(
            Path::new("etcdutl"),
            "ff",
            &["/var/lib/my etcd/a".into()],
            7,
        );
        assert_eq!(commands[0].restore, None);
        assert_eq!(
            commands[1].restore.as_deref().unwrap(),
            "etcdutl snapshot restore /s/f.db --name b \
             --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 \
             --initial-cluster-token t-ff --initial-advertise-peer-urls http://10.0.0.2:2380 \
             --data-dir '/var/lib/my etcd/b'"
        );
        let start = &commands[0].start;
        assert!(
            start.starts_with("etcd --name=a '--data-dir=/var/lib/my etcd/a'"),
            "{start}"
        );
        assert!(
            start.ends_with("--max-request-bytes=1577000 --quota-backend-bytes=7"),
            "{start}"
        );
        assert!(
            start.contains("--listen-client-urls=http://10.0.0.1:2379"),
            "{start}"
        );
    }

    #[test]
    fn every_member_keeps_tls_and_client_certificates() {
        let mut options = options(&["a=http://10.0.0.1:2380", "b=http://10.0.0.2:2380"], "a");
        options.client_urls = vec!["https://etcd.example.org:2379".to_owned()];
        for Commands { start, .. } in options.commands(Path::new("etcdutl"), "ff", &[], 7) {
            assert!(start.contains("--listen-client-urls=https:"), "{start}");
            assert!(start.ends_with(&CLIENT_AUTH.join(" ")), "{start}");
        }
    }

    #[test]
    fn duplicate_and_unknown_members_are_rejected() {
        let error = |members| options(members, "x").check_members().unwrap_err();
        assert_eq!(error(&[]), MemberError::None);
        assert_eq!(
            error(&["a=http://h:1", "b=http://h:1"]),
            MemberError::Duplicate("b".into())
        );
        assert_eq!(error(&["a=http://h:1"]), MemberError::Unknown("x".into()));
    }

    #[test]
    fn start_command_has_listen_addresses_and_tls_flags() {
        let mut options = options(&["a=https://etcd-1.ap.example.org:2380"], "a");
        options.client_urls = vec!["http://localhost:2379".to_owned()];
        let commands = options.commands(Path::new("etcdutl"), "ff", &[], 7);
        let start = &commands[0].start;
        for part in [
            "--listen-peer-urls=https://0.0.0.0:2380 ",
            "--initial-advertise-peer-urls=https://etcd-1.ap.example.org:2380 ",
            "--listen-client-urls=http://localhost:2379 ",
            "--peer-cert-file=PEER.crt",
        ] {
            assert!(start.contains(part), "{part} is not in {start}");
        }
        assert!(!start.contains(" --cert-file"), "{start}");
        assert_eq!(listen_url("http://[::1]:2380"), "http://[::1]:2380");
    }
}
