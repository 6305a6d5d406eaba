//! Tests of whole hubs and nodes: over QUIC on loopback, and in a deterministic simulation.

mod fixture;
mod forwarder;
mod links;
mod neighbours;
mod replica;
mod sim;
