//! Who makes a request, and the process's queue of audit records.
//!
//! A request never waits for the audit log. A record that does not fit into the queue is dropped and counted.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use metrics::counter;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{escape, unix_ms};

/// About 60,000 ordinary records.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// Longer texts from clients are cut off.
const FIELD_BYTES_MAX: usize = 128;
const KEY_BYTES_MAX: usize = 512;

/// As many as a flat transaction can write.
const KEYS_MAX: usize = 128;

/// A record lists no more keys once they have this size.
const LISTED_BYTES_MAX: usize = 8 << 10;

/// Anyone can cause denials. After a burst, only one per interval is recorded, so that a flood of them displaces
/// no other records from the queue or the files.
const DENIAL_BURST: i64 = 5000;
const DENIAL_INTERVAL_MS: i64 = 100;

crate::declare_metrics! {
    /// Audit records that were not written: the file was too slow or not writable, or denials came in a flood.
    Counter DROPPED = "meridian_audit_dropped_total";
}

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static QUEUE: Mutex<Queue> = Mutex::new(Queue::EMPTY);

tokio::task_local! {
    /// The author of the writes that the current task sends to the home.
    pub static AUTHOR: Option<Arc<Author>>;
}

/// Who made a request. Each field is empty if it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Author {
    /// The authenticated user.
    #[serde(rename = "user", skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The client's IP address.
    #[serde(rename = "address", skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The region of the gateway that the client used.
    #[serde(rename = "region", skip_serializing_if = "String::is_empty")]
    pub region: String,
    /// The name of the client's protocol, or `admin`.
    #[serde(rename = "protocol", skip_serializing_if = "String::is_empty")]
    pub protocol: String,
}

impl Author {
    /// Describes a client. `address` is `None` for a Unix socket.
    pub fn new(user: &str, address: Option<IpAddr>, region: &str, protocol: &str) -> Self {
        let address = address.map(|address| address.to_canonical().to_string());
        Self::from_fields([user, &address.unwrap_or_default(), region, protocol])
    }

    /// Reverses [`Author::fields`], and cuts off long ones.
    pub fn from_fields<'a>(fields: impl IntoIterator<Item = &'a str>) -> Self {
        let mut fields = fields.into_iter();
        let [user, address, region, protocol] = std::array::from_fn(|_| {
            let field = fields.next().unwrap_or_default();
            field[..field.floor_char_boundary(FIELD_BYTES_MAX)].to_owned()
        });
        Self {
            user,
            address,
            region,
            protocol,
        }
    }

    /// Returns the fields in the order of their declaration.
    pub fn fields(&self) -> [&str; 4] {
        [&self.user, &self.address, &self.region, &self.protocol]
    }

    /// Returns a copy that is safe to display.
    #[must_use]
    pub fn escaped(&self) -> Self {
        let fields = self.fields().map(|field| escape(field.as_bytes()));
        Self::from_fields(fields.iter().map(String::as_str))
    }
}

/// What an audit record is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Event {
    /// A write of a client, whether or not it succeeded.
    Write,
    /// A change of users, roles or tokens.
    Users,
    /// A request without a valid credential or permission.
    Denied,
    /// An action on the admin port.
    Operator,
}

/// One audit record. It must never contain a value, password or token.
#[derive(Debug, Serialize)]
pub struct Entry {
    /// When the request ended, in milliseconds since 1970.
    #[serde(skip)]
    pub time_ms: i64,
    event: Event,
    #[serde(flatten)]
    author: Author,
    action: String,
    outcome: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    more_keys: Option<usize>,
    /// The revision that the request created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// Whether anyone can cause the record, so that it counts towards the allowance for denials.
    #[serde(skip)]
    is_rejected: bool,
}

impl Entry {
    /// Describes a request. `keys` are the keys, paths or names that it targets.
    pub fn new(
        event: Event,
        author: &Author,
        (action, outcome): (&str, &str),
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Self {
        let cut = |text: &[u8]| {
            if text.len() > KEY_BYTES_MAX {
                escape(&text[..KEY_BYTES_MAX]) + "…"
            } else {
                escape(text)
            }
        };
        let mut keys = keys.into_iter();
        let mut listed = Vec::new();
        let mut bytes = 0;
        let count = if event == Event::Denied { 1 } else { KEYS_MAX };
        while listed.len() < count
            && bytes < LISTED_BYTES_MAX
            && let Some(key) = keys.next()
        {
            let key = cut(key.as_ref());
            bytes += key.len();
            listed.push(key);
        }
        Self {
            time_ms: unix_ms(),
            event,
            author: author.escaped(),
            action: cut(action.as_bytes()),
            outcome: cut(outcome.as_bytes()),
            keys: listed,
            more_keys: Some(keys.count()).filter(|count| *count > 0),
            revision: None,
            is_rejected: event == Event::Denied,
        }
    }

    /// Keeps only the first key of a write that did not succeed. A rejected write is limited like a denial.
    pub fn shorten(&mut self, is_rejected: bool) {
        let omitted = self.keys.len().saturating_sub(1) + self.more_keys.unwrap_or(0);
        self.keys.truncate(1);
        self.more_keys = (omitted > 0).then_some(omitted);
        self.is_rejected |= is_rejected;
    }

    /// Queues the record, if the audit log is enabled.
    pub fn record(self) {
        if is_enabled() && !QUEUE.lock().push(self) {
            counter!(DROPPED).increment(1);
        }
    }
}

/// Starts to queue records. The caller must [`take`] them regularly.
pub fn enable() {
    IS_ENABLED.store(true, Relaxed);
}

/// Whether records are wanted.
#[inline]
pub fn is_enabled() -> bool {
    IS_ENABLED.load(Relaxed)
}

/// Returns the queued records, and the number of those that were dropped since the last call.
pub fn take() -> (Vec<Entry>, u64) {
    let mut queue = QUEUE.lock();
    queue.bytes = 0;
    (
        std::mem::take(&mut queue.entries),
        std::mem::take(&mut queue.dropped),
    )
}

/// Counts records that were taken but could not be written.
pub fn note_dropped(count: u64) {
    counter!(DROPPED).increment(count);
}

struct Queue {
    entries: Vec<Entry>,
    bytes: usize,
    dropped: u64,
    /// When the allowance for denials is full again.
    denials_until_ms: i64,
}

impl Queue {
    const EMPTY: Self = Self {
        entries: Vec::new(),
        bytes: 0,
        dropped: 0,
        denials_until_ms: 0,
    };

    fn push(&mut self, entry: Entry) -> bool {
        let texts = entry
            .keys
            .iter()
            .chain([&entry.action, &entry.outcome])
            .map(String::as_str);
        let texts = texts
            .chain(entry.author.fields())
            .map(|text| text.len() + size_of::<String>());
        let bytes = self.bytes + size_of::<Entry>() + texts.sum::<usize>();
        let mut fits = bytes <= QUEUE_BYTES_MAX;
        if fits && entry.is_rejected {
            let limit = entry.time_ms + DENIAL_BURST * DENIAL_INTERVAL_MS;
            let until = self.denials_until_ms.max(entry.time_ms) + DENIAL_INTERVAL_MS;
            fits = until <= limit;
            self.denials_until_ms = if fits {
                until
            } else {
                self.denials_until_ms.min(limit)
            };
        }
        if fits {
            self.bytes = bytes;
            self.entries.push(entry);
        } else {
            self.dropped += 1;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floods_are_counted_and_denials_leave_room_for_writes() {
        let entry = |event| Entry {
            time_ms: 1,
            ..Entry::new(event, &Author::default(), ("Put", "Ok"), [[b'k'; 600]; 3])
        };
        let mut queue = Queue::EMPTY;
        let denials: usize = (0..20_000)
            .map(|_| usize::from(queue.push(entry(Event::Denied))))
            .sum();
        assert_eq!((denials, queue.dropped), (5000, 15_000));
        let keys = [[1_u8; 512]; 128];
        let mut large = Entry::new(Event::Write, &Author::default(), ("Txn", "Ok"), keys);
        assert_eq!((large.keys.len(), large.more_keys), (4, Some(124)));
        large.shorten(true);
        assert!(large.is_rejected && large.more_keys == Some(127));
        let writes: usize = (0..20_000)
            .map(|_| usize::from(queue.push(entry(Event::Write))))
            .sum();
        assert!((10_000..20_000).contains(&writes) && queue.bytes <= QUEUE_BYTES_MAX);
        assert_eq!(queue.dropped as usize, 40_000 - denials - writes);
    }
}
