//! Generates messages, clients and their JSON form from `proto/`. protox replaces `protoc`.
use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

const PACKAGES: [&str; 6] = [
    "mvccpb",
    "authpb",
    "etcdserverpb",
    "v3lockpb",
    "v3electionpb",
    "raftpb",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let descriptors = protox::compile(PACKAGES.map(|name| format!("{name}.proto")), ["proto"])?;
    let encoded = descriptors.encode_to_vec();
    // Tests compare the hand-written tables with the descriptors.
    fs::write(out.join("descriptors.bin"), &encoded)?;

    tonic_prost_build::configure()
        .build_client(true)
        .build_server(false)
        .bytes(".")
        .compile_fds(descriptors)?;

    pbjson_build::Builder::new()
        .register_descriptors(&encoded)?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .out_dir(out)
        .build(&PACKAGES.map(|name| format!(".{name}")))?;
    Ok(())
}
