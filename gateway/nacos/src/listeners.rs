//! The clients of this gateway that wait for a change of a config, for the data page.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
};

use parking_lot::Mutex;

use crate::names::ConfigName;

/// The waiting listeners. Each counts towards its client's watches, which bounds their number.
#[derive(Default)]
pub(crate) struct Listeners(Mutex<State>);

#[derive(Default)]
struct State {
    last_id: u64,
    by_config: HashMap<ConfigName, BTreeMap<u64, (IpAddr, String)>>,
}

/// Keeps a listener in the list until it is dropped.
pub(crate) struct ListenerEntry<'a> {
    listeners: &'a Listeners,
    name: &'a ConfigName,
    id: u64,
}

impl Listeners {
    /// `peer` is the address of the client's connection, and `details` is a text for people.
    pub(crate) fn add<'a>(
        &'a self,
        name: &'a ConfigName,
        peer: IpAddr,
        details: String,
    ) -> ListenerEntry<'a> {
        let mut state = self.0.lock();
        state.last_id += 1;
        let id = state.last_id;
        let entries = state.by_config.entry(name.clone()).or_default();
        entries.insert(id, (peer, details));
        ListenerEntry {
            listeners: self,
            name,
            id,
        }
    }

    /// Returns up to `limit` listeners of a config, those that have waited longest first.
    pub(crate) fn of(&self, name: &ConfigName, limit: usize) -> Vec<(IpAddr, String)> {
        let state = self.0.lock();
        match state.by_config.get(name) {
            Some(entries) => entries.values().take(limit).cloned().collect(),
            None => Vec::new(),
        }
    }
}

impl Drop for ListenerEntry<'_> {
    fn drop(&mut self) {
        let mut state = self.listeners.0.lock();
        if let Some(entries) = state.by_config.get_mut(self.name) {
            entries.remove(&self.id);
            if entries.is_empty() {
                state.by_config.remove(self.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn listener_is_listed_only_while_it_waits() {
        let listeners = Listeners::default();
        let name = ConfigName::new("a", "b", "c").unwrap();
        let peer = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let first = listeners.add(&name, peer, "first".to_owned());
        let second = listeners.add(&name, peer, "second".to_owned());
        assert_eq!(listeners.of(&name, 1), [(peer, "first".to_owned())]);
        drop(first);
        assert_eq!(listeners.of(&name, 2), [(peer, "second".to_owned())]);
        drop(second);
        assert!(listeners.0.lock().by_config.is_empty());
    }
}
