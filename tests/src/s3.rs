//! A real S3 server.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::{
    installation::network,
    plain_http, ports,
    process::{Process, clean_command},
};

/// Every node has these in its environment.
pub const CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "test"),
    ("AWS_SECRET_ACCESS_KEY", "testsecret"),
];

/// SeaweedFS, with the bucket `archive`. Dropping it kills it.
#[derive(Debug)]
pub struct Server {
    pub address: SocketAddr,
    /// Its host in the test's network, if it has its own.
    pub(crate) host: Option<usize>,
    process: Process,
}

impl Server {
    pub async fn start(program: &Path, ip: Ipv4Addr, dir: &Path) -> Result<Self> {
        Self::start_on(program, None, ip, dir).await
    }

    /// Starts the server on the first host of `region`, in the test's [`Network`](crate::installation::Network).
    pub async fn start_in_region(program: &Path, region: &str, dir: &Path) -> Result<Self> {
        let host = network::host(region, 0)?;
        Self::start_on(program, Some(host), network::address(host), dir).await
    }

    async fn start_on(
        program: &Path,
        host: Option<usize>,
        ip: Ipv4Addr,
        dir: &Path,
    ) -> Result<Self> {
        let addresses = ports::free::<8>()?.map(|free| SocketAddr::from((ip, free.port())));
        let mut command = clean_command(program);
        command.args(["server", "-s3", "-s3.port.iceberg=0"]);
        command.args([format!("-ip={ip}"), format!("-ip.bind={ip}")]);
        command.args([
            "-master.volumeSizeLimitMB=64",
            "-volume.max=50",
            "-volume.minFreeSpace=0",
        ]);
        for (service, ports) in ["s3", "filer", "master", "volume"]
            .iter()
            .zip(addresses.chunks(2))
        {
            command.arg(format!("-{service}.port={}", ports[0].port()));
            command.arg(format!("-{service}.port.grpc={}", ports[1].port()));
        }
        if let Some(host) = host {
            command = network::in_namespace(host, &command);
        }
        command.arg("-dir=.").current_dir(dir).envs(CREDENTIALS);
        let mut process = Process::spawn("SeaweedFS", &mut command, &dir.join("seaweedfs.log"))?;
        let create = || async {
            // Without a content type, this creates a directory.
            let request =
                http::Request::post("/buckets/archive/").header("host", addresses[2].to_string());
            let response =
                plain_http::call(addresses[2], request.body(Default::default())?).await?;
            ensure!(
                response.status.is_success() || response.status == 409,
                "{}",
                response.status
            );
            plain_http::get(addresses[0], "/").await.map(drop)
        };
        process.wait_ready(create).await?;
        Ok(Self {
            address: addresses[0],
            host,
            process,
        })
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }

    /// Returns the URL of a folder in the bucket.
    pub fn url(&self, folder: &str) -> String {
        format!("s3://archive/{folder}?endpoint=http://{}", self.address)
    }
}
