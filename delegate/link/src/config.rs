//! The settings of links (QUIC connections between nodes), and the QUIC transport parameters that every link uses.

use std::{path::PathBuf, sync::Arc, time::Duration};

use quinn::{
    AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
    congestion::{BbrConfig, ControllerFactory, CubicConfig},
};

use crate::route::Router;

/// Certificates and transport settings for a node's links.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// PEM file with the trusted certificate authorities.
    pub ca: PathBuf,
    /// File that lists the only accepted peers, with one line of [`member_line`](crate::member_line) for each.
    pub members: Option<PathBuf>,
    /// PEM file with this node's certificate chain.
    pub cert: PathBuf,
    /// PEM file with this node's private key.
    pub key: PathBuf,
    /// The flow control window of one stream, normally [`WINDOW_BYTES`].
    pub window_bytes: u64,
    /// The congestion controller.
    pub congestion: Congestion,
    /// Extra time that is added to the timeouts after which a node replaces a silent or lagging hub or delegate.
    pub failure_grace: Duration,
    /// Finds paths to the other machines, and provides the TCP connections that carry links where UDP is blocked.
    pub router: Arc<Router>,
}

/// A congestion controller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Congestion {
    /// CUBIC, which slows down on packet loss.
    #[default]
    Cubic,
    /// BBR, which keeps its rate on lossy paths.
    Bbr,
}

/// The default stream window: 1 Gbit/s × 250 ms.
pub const WINDOW_BYTES: u64 = 31_250_000;

/// The receive window of a whole link, in stream windows. The log and a snapshot can each fill one stream window with
/// unread data, which leaves two for all other streams.
const WINDOWS_PER_LINK: u64 = 4;

/// Concurrent streams per link. Quinn reserves about 40 bytes for each, 0.3 MiB in total.
const STREAMS_MAX: u32 = 8_192;

/// A link closes after this long without a packet, which is enough to survive a routing change. The relay's heartbeats
/// detect failures much sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Two keepalives can be lost within the idle timeout.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The round-trip time that QUIC assumes before its first measurement: 1.5 times a long WAN round trip of 220 ms.
const INITIAL_RTT: Duration = Duration::from_millis(333);

/// An Ethernet frame minus the IPv6 and UDP headers.
const MTU_MAX: u16 = 1_452;

/// The size of the datagram buffers. They can be small, because datagrams carry heartbeats of about 40 bytes and only the
/// newest heartbeat matters.
const DATAGRAM_BYTES: usize = 4 << 10;

/// Reduces ACKs from 500 to 100 per second at 1,000 revisions per second. Losses are still reported at once.
const PACKETS_PER_ACK: u32 = 10;

/// The initial congestion window. A node that changes hubs may first need about 350 KB of the compressed log (decision
/// 0006). That transfer takes five round trips with RFC 9002's window of ten packets, and two with this window.
const INITIAL_WINDOW_BYTES: u64 = 100 * MTU_MAX as u64;

pub(crate) fn transport_config(window_bytes: u64, congestion: Congestion) -> Arc<TransportConfig> {
    let window = VarInt::from_u64(window_bytes).unwrap_or(VarInt::MAX);
    let link_bytes = window_bytes.saturating_mul(WINDOWS_PER_LINK);
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(MTU_MAX);
    let idle = IdleTimeout::try_from(IDLE_TIMEOUT).expect("ten seconds are a valid timeout");
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK));
    let mut config = TransportConfig::default();
    config
        .stream_receive_window(window)
        .receive_window(VarInt::from_u64(link_bytes).unwrap_or(VarInt::MAX))
        // The stream windows keep bulk transfers below this limit, so calls always have buffer space.
        .send_window(link_bytes)
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(Some(DATAGRAM_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BYTES)
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu))
        .ack_frequency_config(Some(acks))
        .congestion_controller_factory(controller(congestion));
    #[cfg(all(feature = "simulation", debug_assertions))]
    crate::simulation::limit_streams(&mut config);
    Arc::new(config)
}

fn controller(congestion: Congestion) -> Arc<dyn ControllerFactory + Send + Sync> {
    match congestion {
        Congestion::Cubic => {
            let mut config = CubicConfig::default();
            config.initial_window(INITIAL_WINDOW_BYTES);
            Arc::new(config)
        }
        Congestion::Bbr => {
            let mut config = BbrConfig::default();
            config.initial_window(INITIAL_WINDOW_BYTES);
            Arc::new(config)
        }
    }
}
