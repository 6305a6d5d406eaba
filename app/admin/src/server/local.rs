//! The admin port's Unix socket, and the token that operators on the same machine use.
//!
//! A node generates a token at every start and stores it next to its socket, readable by its own user
//! only. A node that listens on TCP also opens a socket named after the TCP address. The
//! command line looks that socket up and sends the token only through it. So the token never reaches a
//! process that took over the TCP port, and a local operator needs no TLS settings.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Read, Write},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::unix::{
        fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt},
        net::UnixListener,
    },
    path::{Path, PathBuf},
};

use meridian_runtime::os::network_namespace;
use tokio::net::UnixStream;

/// Used if it exists, as with systemd's `RuntimeDirectory=meridian`. Only root can create it.
const SERVICE_DIRECTORY: &str = "/run/meridian";

const TOKEN_BYTES: usize = 32;

/// A listening Unix socket and its token file. Dropping it removes both.
#[derive(Debug)]
pub struct Socket {
    pub(super) listener: UnixListener,
    pub(super) token: String,
    pub(super) path: PathBuf,
    /// The token file, locked while the node runs.
    _lock: File,
}

impl Socket {
    /// Listens at `path`, replacing the socket of a node that was killed. The socket's permissions
    /// follow the umask.
    ///
    /// # Errors
    /// If the path is in use or its directory is not writable.
    pub fn bind(path: &Path) -> io::Result<Self> {
        remove_if_stale(path);
        let mut random = [0; TOKEN_BYTES];
        aws_lc_rs::rand::fill(&mut random).map_err(io::Error::other)?;
        let token = random.map(|byte| format!("{byte:02x}")).concat();
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(token_path(path))?;
        file.lock()?;
        writeln!(file, "{token}")?;
        let listener = UnixListener::bind(path).inspect_err(|_| {
            let _ = fs::remove_file(token_path(path));
        })?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            listener,
            token,
            path: path.to_owned(),
            _lock: file,
        })
    }

    /// Opens the socket that belongs to a TCP address which this process has bound.
    pub(super) fn for_tcp(address: SocketAddr) -> io::Result<Self> {
        let bind_in = |directory: &Path| {
            for entry in fs::read_dir(directory)?.flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
                    remove_if_stale(&entry.path());
                }
            }
            let socket = Self::bind(&directory.join(socket_name(address)))?;
            fs::set_permissions(&socket.path, fs::Permissions::from_mode(0o600))?;
            io::Result::Ok(socket)
        };
        bind_in(Path::new(SERVICE_DIRECTORY)).or_else(|_| bind_in(&user_directory()?))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

/// Connects to the socket of the node on this machine that listens on the TCP `address`, if this user
/// has access to one.
pub async fn find(address: SocketAddr) -> Option<(UnixStream, PathBuf)> {
    let any_v4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
    let any_v6 = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
    let (any, listeners) = match address {
        SocketAddr::V4(_) => (any_v4, vec![address, any_v4, any_v6]),
        SocketAddr::V6(_) => (any_v6, vec![address, any_v6]),
    };
    if !address.ip().is_loopback() && !address.ip().is_unspecified() {
        // Connecting a UDP socket sends nothing. Its source equals the destination only for an
        // address of this machine.
        let route = UdpSocket::bind((any.ip(), 0)).ok()?;
        route.connect(address).ok()?;
        route
            .local_addr()
            .ok()
            .filter(|source| source.ip() == address.ip())?;
    }
    let directories = [Some(SERVICE_DIRECTORY.into()), user_directory().ok()];
    for listener in listeners {
        for directory in directories.iter().flatten() {
            let path = directory.join(socket_name(listener));
            if let Ok(stream) = UnixStream::connect(&path).await {
                return Some((stream, path));
            }
        }
    }
    None
}

/// Makes the commands of this user find the `meridian dev` whose admin port is at `address`, until the returned file
/// is closed. Returns `None` if they find another instance, which started earlier.
///
/// # Errors
/// If the user's socket directory is not usable.
pub fn announce_dev(address: SocketAddr) -> io::Result<Option<File>> {
    let mut file = File::options()
        .append(true)
        .create(true)
        .open(dev_announcement()?)?;
    if file.try_lock().is_err() {
        return Ok(None);
    }
    file.set_len(0)?;
    write!(file, "{address}")?;
    Ok(Some(file))
}

/// Returns the admin port of this user's `meridian dev`, if that is running.
pub async fn find_dev() -> Option<SocketAddr> {
    let text = fs::read_to_string(dev_announcement().ok()?).ok()?;
    let address = text.parse().ok()?;
    // The file outlasts the process. Testing its lock could keep an instance that starts just now from taking it.
    find(address).await.map(|_| address)
}

fn dev_announcement() -> io::Result<PathBuf> {
    Ok(user_directory()?.join(format!("dev-{}", network_namespace())))
}

/// Reads the token of the socket at `path`, to which `stream` is connected.
///
/// The token file's owner must be the user who runs the server. Otherwise a malicious server could replace
/// the file with a symbolic link to another node's token, and the caller would send it that token.
pub fn token(stream: &UnixStream, path: &Path) -> Option<String> {
    let file = File::open(token_path(path)).ok()?;
    if file.metadata().ok()?.uid() != stream.peer_cred().ok()?.uid() {
        return None;
    }
    io::read_to_string(file.take(2 * TOKEN_BYTES as u64)).ok()
}

pub(crate) fn token_path(socket: &Path) -> PathBuf {
    socket.with_added_extension("token")
}

/// Includes the network namespace, because the same address can be bound once in each.
fn socket_name(address: SocketAddr) -> String {
    let namespace = network_namespace();
    format!("{}-{}-{namespace}.sock", address.ip(), address.port())
}

/// Returns this user's private socket directory, creating it if needed. Ignores `TMPDIR`, so that a node and
/// the CLI use the same path even if their environments differ.
fn user_directory() -> io::Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let path = PathBuf::from(format!("/tmp/meridian-{user}"));
    let created = DirBuilder::new().mode(0o700).create(&path);
    match fs::symlink_metadata(&path) {
        Ok(found) if found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0 => Ok(path),
        Ok(_) => Err(io::Error::other(format!(
            "{} is not a private directory of this user",
            path.display()
        ))),
        Err(error) => Err(created.err().unwrap_or(error)),
    }
}

fn remove_if_stale(socket: &Path) {
    if let Ok(token) = File::open(token_path(socket))
        && token.try_lock().is_ok()
        // Another process may have replaced the file between the two steps above.
        && token.metadata().is_ok_and(|file| file.nlink() > 0)
    {
        remove(socket);
    }
}

fn remove(socket: &Path) {
    if fs::symlink_metadata(socket).is_ok_and(|file| file.file_type().is_socket()) {
        let _ = fs::remove_file(socket);
    }
    let _ = fs::remove_file(token_path(socket));
}
