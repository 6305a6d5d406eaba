//! End-to-end tests of the Nacos frontend, with real gateways and a real etcd.

mod clients;
mod commands;
mod configs;
mod developers;
mod effects;
mod fixture;
mod isolation;
mod logins;
mod naming;
mod parameters;
mod regions;
mod versions;
