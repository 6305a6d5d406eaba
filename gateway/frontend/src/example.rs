//! How `meridian dev` runs a protocol.

/// A protocol's part of `meridian dev`. Its keys are relative to the protocol's table.
#[derive(Clone, Copy, Debug, Default)]
pub struct Example {
    /// Its ports, with the main one first.
    pub ports: &'static [ExamplePort],
    /// Whether the flag `--REGION-NAME` moves them. Otherwise they move by themselves if the first is in use.
    pub has_address_flag: bool,
    /// Its other settings, as TOML in which `{region}` is replaced.
    pub settings: &'static str,
    /// The flags that set a key.
    pub flags: &'static [ExampleFlag],
    /// A command to try, in which `{address}` stands for the main port.
    pub command: Option<&'static str>,
}

/// One port of an [`Example`].
#[derive(Clone, Copy, Debug)]
pub struct ExamplePort {
    /// Its key, and its name in the frontend's status.
    pub key: &'static str,
    /// Its heading in the table of ports.
    pub title: &'static str,
    /// Its default in the first region.
    pub number: u16,
}

/// The flag `--NAME-KEY`.
#[derive(Clone, Copy, Debug)]
pub struct ExampleFlag {
    /// The key that gets its value.
    pub key: &'static str,
    /// The form of that value.
    pub value_name: &'static str,
    /// Its help text.
    pub help: &'static str,
}
