//! Two network namespaces connected by a veth pair.
//!
//! The link has no delay or loss, because netem is often unavailable. Use [`crate::wan`] for those.

use std::{
    fs::File,
    future::Future,
    net::Ipv4Addr,
    path::Path,
    process::Command,
    sync::atomic::{AtomicU16, Ordering},
    thread,
};

use anyhow::{Context, Result};

/// A network namespace, deleted on drop.
#[derive(Debug)]
pub struct Namespace {
    name: String,
    interface: String,
    pub address: Ipv4Addr,
}

#[derive(Debug)]
pub struct VethPair {
    pub near: Namespace,
    pub far: Namespace,
}

impl VethPair {
    /// Creates both namespaces. Returns `None` if the test is skipped because the machine does not permit that.
    pub fn create() -> Result<Option<Self>> {
        static NEXT_ID: AtomicU16 = AtomicU16::new(0);
        let name = format!(
            "mrd-{}-{}",
            std::process::id(),
            NEXT_ID.fetch_add(1, Ordering::Relaxed)
        );
        let pair = Self {
            near: Namespace::named(&name, "a", Ipv4Addr::new(10, 203, 0, 1)),
            far: Namespace::named(&name, "b", Ipv4Addr::new(10, 203, 0, 2)),
        };
        let added = ip(&["netns", "add", &pair.near.name]);
        if crate::prerequisite::require("network namespaces", added)?.is_none() {
            return Ok(None);
        }
        pair.connect()?;
        Ok(Some(pair))
    }

    fn connect(&self) -> Result<()> {
        let near = &self.near;
        let far = &self.far;
        ip(&["netns", "add", &far.name])?;
        // Create the pair inside a namespace, so that it never appears in the host's network.
        let pair = [
            "link",
            "add",
            &near.interface,
            "type",
            "veth",
            "peer",
            "name",
        ];
        let far_end = [far.interface.as_str(), "netns", &far.name];
        near.ip(&[pair.as_slice(), &far_end].concat())?;
        for end in [near, far] {
            let address = format!("{}/30", end.address);
            end.ip(&["address", "add", &address, "dev", &end.interface])?;
            end.ip(&["link", "set", &end.interface, "up"])?;
            end.ip(&["link", "set", "lo", "up"])?;
        }
        Ok(())
    }
}

impl Namespace {
    fn named(pair: &str, end: &str, address: Ipv4Addr) -> Self {
        Self {
            name: format!("{pair}{end}"),
            interface: format!("veth-{end}"),
            address,
        }
    }

    /// Runs `work` on a new thread inside the namespace. Its sockets and child processes belong to the
    /// namespace too.
    pub async fn inside<T, F>(&self, work: impl FnOnce() -> F + Send + 'static) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>>,
    {
        let name = self.name.clone();
        let (done, result) = tokio::sync::oneshot::channel();
        let thread = thread::Builder::new().name(name.clone());
        thread.spawn(move || {
            drop(done.send(enter(&name).and_then(|runtime| runtime.block_on(work()))));
        })?;
        result
            .await
            .context("the thread in the namespace has ended")?
    }

    /// Takes the interface down.
    pub fn unplug(&self) -> Result<()> {
        self.ip(&["link", "set", &self.interface, "down"]).map(drop)
    }

    fn ip(&self, args: &[&str]) -> Result<String> {
        ip(&[["-n", &self.name].as_slice(), args].concat())
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Fails if the namespace was never created. Deleting it also deletes the veth pair.
        drop(ip(&["netns", "del", &self.name]));
    }
}

/// Moves the current thread into a namespace and returns a runtime for that thread.
fn enter(name: &str) -> Result<tokio::runtime::Runtime> {
    let file = File::open(Path::new("/run/netns").join(name)).context("open the namespace")?;
    crate::linux::enter_network_namespace(&file).context("enter the namespace")?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().context("start a runtime")
}

fn ip(args: &[&str]) -> Result<String> {
    crate::process::stdout_of(Command::new("ip").args(args))
}
