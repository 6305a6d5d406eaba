//! Finds this machine's IP address without DNS.

use std::net::{IpAddr, UdpSocket};

/// Returns the source address of the default route. Connecting a UDP socket sends nothing.
pub(crate) fn default_address() -> std::io::Result<IpAddr> {
    let source = |any, remote| {
        let socket = UdpSocket::bind(any)?;
        socket.connect(remote)?;
        Ok(socket.local_addr()?.ip())
    };
    source("0.0.0.0:0", "192.0.2.1:9").or_else(|_| source("[::]:0", "[2001:db8::1]:9"))
}
