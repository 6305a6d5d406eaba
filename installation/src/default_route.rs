//! Finds this machine's IP address without DNS. It is the default address when an operator passes no `--address`.

use std::net::{IpAddr, UdpSocket};

/// Returns the source address of the default route. This sends no packet, because connecting a UDP socket only selects a route.
pub(crate) fn default_address() -> std::io::Result<IpAddr> {
    let source = |any, remote| {
        let socket = UdpSocket::bind(any)?;
        socket.connect(remote)?;
        Ok(socket.local_addr()?.ip())
    };
    source("0.0.0.0:0", "192.0.2.1:9").or_else(|_| source("[::]:0", "[2001:db8::1]:9"))
}
