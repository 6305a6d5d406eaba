//! Fuzz targets for all bytes that come from outside the process. A panic is a finding.

mod gateway;
mod log;

use std::io::Write;

use bytes::Bytes;
use meridian_etcd_api::{Method, response_to_json};
use meridian_keyspace::{Record, Revision, record::Fields};
use meridian_link::FrameDecoder;
use meridian_relay::wire;
use meridian_revlog::topology::Topology;
use prost::Message;

/// The name of a target, which is also its directory in `fuzz/corpus`, and its function.
pub type Target = (&'static str, fn(&[u8]));

/// All targets.
pub const TARGETS: [Target; 17] = [
    ("archive", meridian_archive::fuzz),
    ("consul-http", gateway::consul_http),
    ("dns", gateway::dns),
    ("etcd-connection", gateway::etcd_connection),
    ("etcd-request", gateway::etcd_request),
    ("etcd-response", etcd_response),
    ("hcl", meridian_gateway_consul::fuzz_hcl),
    ("join", meridian_installation::fuzz),
    ("kerberos", meridian_gateway_zookeeper::fuzz_kerberos),
    ("link", link),
    ("log", log::all),
    ("nacos-grpc", gateway::nacos_grpc),
    ("nacos-http", gateway::nacos_http),
    ("reserved-key", reserved_key),
    ("sasl", meridian_gateway_zookeeper::fuzz_sasl),
    ("snapshot", snapshot),
    ("zookeeper", meridian_gateway_zookeeper::fuzz),
];

/// Splits an input into its first line and the rest.
fn first_line(data: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    )
}

/// A response from etcd. The first byte selects the method.
fn etcd_response(data: &[u8]) {
    if let Some((method, message)) = data.split_first() {
        let method = Method::ALL[usize::from(*method) % Method::ALL.len()];
        let _ = response_to_json(method, message.to_vec().into(), &mut std::io::sink());
        meridian_etcd_client::fuzz_response(message);
    }
}

/// A QUIC stream. The first byte is the size of the chunks in which it arrives.
fn link(data: &[u8]) {
    fn round_trip<M: Message + Default + PartialEq>(frame: &Bytes) {
        if let Ok(message) = M::decode(frame.clone()) {
            assert!(M::decode(&message.encode_to_vec()[..]) == Ok(message));
        }
    }
    let Some((size, stream)) = data.split_first() else {
        return;
    };
    let mut frames = FrameDecoder::default();
    for chunk in stream.chunks(usize::from(*size).max(1)) {
        frames.push(Bytes::copy_from_slice(chunk));
        while let Some(frame) = frames.next(1 << 20).transpose() {
            let Ok(frame) = frame else { return };
            round_trip::<wire::Control>(&frame);
            round_trip::<wire::CallHead>(&frame);
            round_trip::<wire::CallResponse>(&frame);
            round_trip::<wire::WatchRangeHead>(&frame);
            round_trip::<wire::SubscribeRequest>(&frame);
            round_trip::<wire::LogReply>(&frame);
            round_trip::<wire::SnapshotRequest>(&frame);
            round_trip::<wire::SnapshotReply>(&frame);
            round_trip::<wire::SpoolRequest>(&frame);
            round_trip::<wire::SpoolReply>(&frame);
        }
        assert!(frames.buffered() <= stream.len());
    }
}

/// A key under `meridian/v1/` that was written directly to etcd: its name, a newline, its value.
fn reserved_key(data: &[u8]) {
    let (name, value) = first_line(data);
    let key = [b"meridian/v1/", name].concat();
    if let Ok(topology) = Topology::parse(value) {
        assert_eq!(Topology::parse(&topology.to_bytes()).ok(), Some(topology));
    }
    let revision = Revision::new(2);
    meridian_standby::promote::fuzz_journal_entry(value);
    let _ = meridian_standby::logical::Checkpoint::read(&Record::new(Fields {
        key: &key,
        value,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        ..Fields::default()
    }));
    gateway::write_directly(key, value);
}

/// An etcd database file.
fn snapshot(data: &[u8]) {
    let mut file = tempfile::tempfile().expect("the temporary directory is writable");
    file.write_all(data)
        .expect("the temporary directory has room");
    meridian_standby::bootstrap::fuzz_database(file);
}
