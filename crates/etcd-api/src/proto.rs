//! The messages and clients that `build.rs` generates from `proto/`.
#![allow(missing_docs, unreachable_pub, rust_2018_idioms)]
#![allow(clippy::all, clippy::unwrap_used)]

macro_rules! packages {
    ($($name:ident),*) => {$(
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".serde.rs"));
        }
    )*};
}

packages!(authpb, etcdserverpb, mvccpb, raftpb, v3electionpb, v3lockpb);
