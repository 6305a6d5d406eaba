//! Making members' data directories of a snapshot, or telling how.
//!
//! Invariant: a data directory appears under its name when it is whole. A restore goes to a directory
//! beside it, of a name drawn for it and noted before, so that one that was cut off is known and
//! removed.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

use super::{
    BootstrapError, Progress, Tool,
    restored::Restored,
    state::{Files, State, beside},
};

/// What etcd takes as a request by default, and 4 KiB for what the mirror adds to one.
const REQUEST_BYTES: u64 = (3 << 19) + 4096;

/// What a member needs for `https:` URLs; the files stand for its own.
const PEER_TLS: &[&str] = &[
    "--peer-cert-file=PEER.crt",
    "--peer-key-file=PEER.key",
    "--peer-trusted-ca-file=PEER-CA.crt",
    "--peer-client-cert-auth",
];
const CLIENT_TLS: &[&str] = &["--cert-file=SERVER.crt", "--key-file=SERVER.key"];

/// A member of the standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Where the other members reach it: `http://host:port`.
    pub peer_url: String,
}

/// Why members are not well described.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// Not of the form.
    #[error("\"{0}\" is no member; write name=http://host:port, the peer URL of that member")]
    Malformed(String),
    /// None.
    #[error("no members are named; name each with --member name=http://host:port")]
    None,
    /// Twice.
    #[error("two members are named \"{0}\" or have its URL; each needs its own")]
    Duplicate(String),
    /// Not among them.
    #[error("member \"{0}\" is not among the members")]
    Unknown(String),
}

impl FromStr for Member {
    type Err = MemberError;

    fn from_str(text: &str) -> Result<Self, MemberError> {
        let parsed = text.split_once('=').filter(|(name, url)| {
            let host = url
                .strip_prefix("http://")
                .or_else(|| url.strip_prefix("https://"));
            let port = host.and_then(|host| host.rsplit_once(':'));
            let clean = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            !name.is_empty()
                && name.chars().all(clean)
                && !name.trim_matches('.').is_empty()
                && port.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        });
        let (name, url) = parsed.ok_or_else(|| MemberError::Malformed(text.to_owned()))?;
        Ok(Self {
            name: name.to_owned(),
            peer_url: url.to_owned(),
        })
    }
}

/// Which members live on this machine, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalMembers {
    /// The data directory of a lone member; that of several is `<dir>/<name>`.
    pub data_dir: PathBuf,
    /// Their names; empty: all.
    pub only: Vec<String>,
}

/// What to run for one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commands {
    /// Its name.
    pub member: String,
    /// Makes its data directory; none when that has been done here.
    pub restore: Option<String>,
    /// Starts it, with the client URL where the mirror will look for it, or one that is proposed.
    pub start: String,
}

/// The standby that is made.
pub(super) struct Layout<'a> {
    pub(super) members: &'a [Member],
    pub(super) here: Option<&'a LocalMembers>,
    pub(super) token: &'a str,
    /// Where the mirror will look for the members, in their order.
    pub(super) client_urls: &'a [String],
}

impl Layout<'_> {
    pub(super) fn check(&self) -> Result<(), MemberError> {
        if self.members.is_empty() {
            return Err(MemberError::None);
        }
        for (i, member) in self.members.iter().enumerate() {
            let before = &self.members[..i];
            if before
                .iter()
                .any(|other| other.name == member.name || other.peer_url == member.peer_url)
            {
                return Err(MemberError::Duplicate(member.name.clone()));
            }
        }
        let only = self.here.map_or(&[][..], |here| &here.only[..]);
        let known = |name: &String| self.members.iter().any(|member| member.name == *name);
        match only.iter().find(|name| !known(name)) {
            Some(unknown) => Err(MemberError::Unknown(unknown.clone())),
            None => Ok(()),
        }
    }

    /// Members whose directories are made here.
    pub(super) fn local(&self) -> impl Iterator<Item = (&Member, PathBuf)> {
        let here = self.here.into_iter();
        here.flat_map(move |here| {
            let is_here =
                |member: &&Member| here.only.is_empty() || here.only.contains(&member.name);
            let local = self.members.iter().filter(is_here);
            local.map(|member| (member, self.data_dir(member)))
        })
    }

    /// Whether some members, and not all, are restored here.
    pub(super) fn is_part(&self) -> bool {
        let local = self.local().count();
        local > 0 && local < self.members.len()
    }

    fn data_dir(&self, member: &Member) -> PathBuf {
        match self.here {
            Some(here) if self.members.len() > 1 => here.data_dir.join(&member.name),
            Some(here) => here.data_dir.clone(),
            // etcd's own default.
            None => format!("{}.etcd", member.name).into(),
        }
    }

    fn cluster(&self) -> String {
        let named = |member: &Member| format!("{}={}", member.name, member.peer_url);
        self.members.iter().map(named).collect::<Vec<_>>().join(",")
    }

    /// Whether a directory was made for one of these members, of the file with this hash.
    pub(super) fn is_made(&self, dir: &Path, known: &Restored, sha256: &str) -> bool {
        let mut members = self.members.iter();
        members
            .any(|member| self.data_dir(member) == dir && known.is_of(&self.origin(member, sha256)))
    }

    /// What a member's data directory is made of.
    fn origin(&self, member: &Member, sha256: &str) -> String {
        let (name, cluster, token) = (&member.name, self.cluster(), self.token);
        format!("{sha256} for {name} of {cluster}, {token}")
    }

    fn restore_arguments(&self, file: &Path, member: &Member, dir: &Path) -> Vec<String> {
        let (file, dir) = (file.display().to_string(), dir.display().to_string());
        let cluster = self.cluster();
        [
            ["snapshot", "restore"],
            [&file, "--name"],
            [&member.name, "--initial-cluster"],
            [&cluster, "--initial-cluster-token"],
            [self.token, "--initial-advertise-peer-urls"],
            [&member.peer_url, "--data-dir"],
        ]
        .as_flattened()
        .iter()
        .map(ToString::to_string)
        .chain([dir])
        .collect()
    }

    /// What to run, member by member.
    pub(super) fn commands(
        &self,
        tool: &Path,
        file: &Path,
        restored: &[PathBuf],
        quota: i64,
    ) -> Vec<Commands> {
        let one = |member: &Member| {
            let dir = self.data_dir(member);
            let arguments = self.restore_arguments(file, member, &dir);
            let restore = [vec![tool.display().to_string()], arguments].concat();
            Commands {
                member: member.name.clone(),
                restore: (!restored.contains(&dir)).then(|| shell_command(&restore)),
                start: shell_command(&self.start(member, &dir, quota)),
            }
        };
        self.members.iter().map(one).collect()
    }

    fn start(&self, member: &Member, dir: &Path, quota: i64) -> Vec<String> {
        let peer = &member.peer_url;
        let client = self.client_url(member);
        let mut words = vec!["etcd".to_owned()];
        for (flag, value) in [
            ("name", member.name.as_str()),
            ("data-dir", &dir.display().to_string()),
            ("listen-peer-urls", &listen(peer)),
            ("initial-advertise-peer-urls", peer),
            ("listen-client-urls", &listen(&client)),
            ("advertise-client-urls", &client),
            ("initial-cluster", &self.cluster()),
            ("initial-cluster-token", self.token),
            ("max-request-bytes", &REQUEST_BYTES.to_string()),
            ("quota-backend-bytes", &quota.to_string()),
        ] {
            words.push(format!("--{flag}={value}"));
        }
        for (url, flags) in [(peer, PEER_TLS), (&client, CLIENT_TLS)] {
            if url.starts_with("https:") {
                words.extend(flags.iter().map(ToString::to_string));
            }
        }
        words
    }

    fn client_url(&self, member: &Member) -> String {
        let place = self.members.iter().position(|other| other == member);
        let all_known = self.client_urls.len() == self.members.len();
        let known = place
            .filter(|_| all_known)
            .map(|i| self.client_urls[i].clone());
        known.unwrap_or_else(|| {
            let peer = &member.peer_url;
            let host = peer
                .rsplit_once(':')
                .map_or(peer.as_str(), |(host, _)| host);
            format!("{host}:2379")
        })
    }

    /// Makes the directories that are not there yet; `state` tells those that are.
    pub(super) async fn make(
        &self,
        files: &Files,
        state: &mut State,
        tool: &Tool,
        progress: &dyn Progress,
    ) -> Result<(), BootstrapError> {
        let sha256 = state.sha256.clone().unwrap_or_default();
        let made = |dir: &PathBuf, known: &mut Restored| self.is_made(dir, known, &sha256);
        state.restored.retain(made);
        for (member, dir) in self.local() {
            if dir.exists() {
                if !state.restored.contains_key(&dir) {
                    return Err(BootstrapError::Exists(dir));
                }
                progress.note(&format!("{} was restored before", dir.display()));
                continue;
            }
            progress.step(&format!(
                "restoring member {} to {}",
                member.name,
                dir.display()
            ));
            if let Some(parent) = dir.parent() {
                fs::create_dir_all(parent).map_err(|e| BootstrapError::io(parent, e))?;
            }
            let new = beside(&dir, &format!(".new-{:08x}", fastrand::u32(..)));
            state.restoring.push(new.clone());
            files.save(state)?;
            let arguments = self.restore_arguments(files.ready(), member, &new);
            tool.run(&arguments, files.lock()?).await?;
            let restored = Restored::new(self.origin(member, &sha256), &new)?;
            state.restored.insert(dir.clone(), restored);
            files.save(state)?;
            fs::rename(&new, &dir).map_err(|error| BootstrapError::io(&dir, error))?;
            state.restoring.retain(|known| *known != new);
            files.save(state)?;
        }
        Ok(())
    }
}

/// Where etcd listens to be reached by `url`: it takes addresses, and no names but `localhost`.
fn listen(url: &str) -> String {
    let parts = url.split_once("://").and_then(|(scheme, place)| {
        let (host, port) = place.rsplit_once(':')?;
        Some((scheme, host, port))
    });
    let Some((scheme, host, port)) = parts else {
        return url.to_owned();
    };
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    match is_address || host == "localhost" {
        true => url.to_owned(),
        false => format!("{scheme}://0.0.0.0:{port}"),
    }
}

/// Removes directories that an earlier run has made, and that nobody has used.
pub(super) fn take_back(
    files: &Files,
    state: &mut State,
    dirs: &[PathBuf],
) -> Result<(), BootstrapError> {
    for dir in dirs {
        // An etcd may have been started since that was planned.
        let known = state.restored.get(dir);
        if !known.is_some_and(|known| known.is_as_left(dir).unwrap_or(false)) {
            return Err(BootstrapError::Used(dir.clone()));
        }
        // Under its name a directory is whole.
        let half = beside(dir, &format!(".old-{:08x}", fastrand::u32(..)));
        state.restoring.push(half.clone());
        files.save(state)?;
        fs::rename(dir, &half).map_err(|error| BootstrapError::io(dir, error))?;
    }
    clear(files, state)
}

/// Removes what an earlier run left half restored.
pub(super) fn clear(files: &Files, state: &mut State) -> Result<(), BootstrapError> {
    for half in &state.restoring {
        match fs::remove_dir_all(half) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(BootstrapError::io(half, error));
            }
            Ok(()) | Err(_) => {}
        }
    }
    if !state.restoring.is_empty() {
        state.restoring.clear();
        files.save(state)?;
    }
    Ok(())
}

/// What restores the snapshot in `file` into `dir`, for a lone member called "drill".
pub(crate) fn drill_restore_arguments(file: &Path, peer_url: &str, dir: &Path) -> Vec<String> {
    let member = Member {
        name: "drill".to_owned(),
        peer_url: peer_url.to_owned(),
    };
    let layout = Layout {
        members: std::slice::from_ref(&member),
        here: None,
        token: "meridian-drill",
        client_urls: &[],
    };
    layout.restore_arguments(file, &member, dir)
}

/// A command line that a shell takes as these words.
pub fn shell_command(words: &[String]) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    let quoted = words.iter().map(|word| match word.chars().all(plain) {
        true if !word.is_empty() => word.clone(),
        true | false => format!("'{}'", word.replace('\'', "'\\''")),
    });
    quoted.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests;
