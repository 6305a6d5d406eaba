//! The flags and settings of the protocols that `meridian dev` serves besides etcd's.

use std::net::{SocketAddr, TcpListener};

use clap::{Arg, value_parser};
use meridian_conf::ProtocolTable;
use meridian_frontend::example::{Example, ExampleFlag};
use meridian_node::PROTOCOLS;

use crate::protocols::{FlagSet, Flags};

pub(super) fn examples() -> impl Iterator<Item = (&'static ProtocolTable, Example)> {
    PROTOCOLS
        .iter()
        .filter_map(|protocol| protocol.table().zip(protocol.example()))
}

fn long(table: &ProtocolTable, flag: &ExampleFlag) -> String {
    format!("{}-{}", table.name(), flag.key.replace('_', "-"))
}

pub(super) struct Examples;

impl FlagSet for Examples {
    fn add_to(mut command: clap::Command) -> clap::Command {
        let named = |name: String| Arg::new(name.clone()).long(name);
        for (table, example) in examples() {
            let regions = [("us", 0), ("eu", 10_000), ("ap", 20_000)];
            if example.has_address_flag {
                for (region, offset) in regions.iter() {
                    let main = example.ports[0];
                    let help = format!(
                        "{} address of region {region}; any other port keeps its distance from it [default: 127.0.0.1:{}, or any free \
                     ports if {region} listens elsewhere]",
                        main.title,
                        main.number + offset
                    );
                    let flag = named(format!("{region}-{}", table.name())).value_name("ADDRESS");
                    command = command.arg(flag.value_parser(value_parser!(SocketAddr)).help(help));
                }
            }
            for flag in example.flags {
                command = command.arg(
                    named(long(table, flag))
                        .value_name(flag.value_name)
                        .help(flag.help),
                );
            }
        }
        command
    }
}

impl Flags<Examples> {
    /// Returns the address of a protocol's main port in a region, and its table as TOML.
    pub(super) fn configure(
        &self,
        table: &ProtocolTable,
        example: &Example,
        region: &str,
        mut main: SocketAddr,
    ) -> (SocketAddr, String) {
        if example.has_address_flag {
            main = *self
                .0
                .get_one(&format!("{region}-{}", table.name()))
                .unwrap_or(&main);
        } else if TcpListener::bind(main).is_err() {
            // The protocol's own server may be running on this machine.
            main.set_port(0);
        }
        let settings = example.settings.replace("{region}", region);
        let mut text = format!("[{}]\nallow_plaintext = true\n{settings}\n", table.path);
        for port in example.ports {
            let number = match main.port() {
                0 => 0,
                first => first.saturating_add(port.number - example.ports[0].number),
            };
            text += &format!("{} = '{}'\n", port.key, SocketAddr::new(main.ip(), number));
        }
        if let Some(key) = table.advertise_key
            && main.ip().is_unspecified()
        {
            text += &format!("{key} = '127.0.0.1:{}'\n", main.port());
        }
        for flag in example.flags {
            let value = self.0.get_one::<String>(&long(table, flag));
            text.extend(value.map(|value| format!("{} = {value:?}\n", flag.key)));
        }
        (main, text)
    }
}
