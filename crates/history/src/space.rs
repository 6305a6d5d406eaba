//! What the clients of one protocol see in etcd's keys.

use bytes::Bytes;
use meridian_home::{CallError, cluster::Cluster};
use meridian_keyspace::{Change, KeyRange, LeaseId, Record, Revision, SharedKeyspace};
use meridian_macros::async_trait;
use meridian_runtime::audit::Author;

use crate::{budget::ITEM_BYTES, past::PastError, protocol::Descriptions, versions::Versions};

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A source of the past failed.
    #[error(transparent)]
    Past(#[from] PastError),
    /// A call to the home failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The operator may not do this.
    #[error("{0}")]
    Denied(String),
    /// The request lacks a login, or its login is not accepted.
    #[error("{0}")]
    Login(String),
    /// Anything else. The text says what to do.
    #[error("{0}")]
    Other(String),
}

/// One name, or all names with a prefix.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The name or prefix.
    pub name: Vec<u8>,
    /// Which of both it is.
    pub is_prefix: bool,
}

impl Selection {
    /// Returns the etcd keys, if each is `root` followed by a name.
    pub fn range(&self, root: &[u8]) -> KeyRange {
        let key = [root, &self.name].concat();
        if self.is_prefix {
            KeyRange::prefix(&key)
        } else {
            KeyRange::single(&key)
        }
    }
}

/// What a name holds.
#[derive(Clone, Debug, Default)]
pub struct Item {
    /// The value that clients see.
    pub value: Bytes,
    /// What an undo restores besides the value, such as flags or an ACL.
    pub attributes: Bytes,
    /// Describes the attributes and the owner. It contains no secret.
    pub label: String,
    /// Whether it has a lease, a lock or a session.
    pub is_owned: bool,
    /// Its etcd lease.
    pub lease: LeaseId,
    /// A number that changes with each write. For a key, its `mod_revision`.
    pub version: i64,
    /// The revision that has created it, or zero if that is unknown.
    pub created: Revision,
    /// What else the space needs to write it.
    pub stored: Bytes,
}

impl Item {
    /// Returns an etcd key's item, without copying the value.
    pub fn of(record: &Record) -> Self {
        struct Value(Record);
        impl AsRef<[u8]> for Value {
            fn as_ref(&self) -> &[u8] {
                self.0.fields().value
            }
        }
        let lease = record.fields().lease;
        Self {
            value: Bytes::from_owner(Value(record.clone())),
            label: if lease.is_none() {
                String::new()
            } else {
                format!("lease {lease}")
            },
            is_owned: !lease.is_none(),
            lease,
            created: record.fields().create_revision,
            version: record.mod_revision().get(),
            ..Self::default()
        }
    }
}

/// What an undo compares and restores.
pub(crate) fn content(item: Option<&Item>) -> Option<(&[u8], &[u8])> {
    item.map(|item| (&*item.value, &*item.attributes))
}

/// The lease or session to which an item belongs.
#[derive(Debug)]
pub struct Ownership {
    /// Identifies and describes it.
    pub owner: String,
    /// The lease that ends it, if there is one.
    pub lease: LeaseId,
    /// The name of the lock that the item holds or waits for.
    pub lock: Option<(Vec<u8>, LockState)>,
    /// The revision in which it has asked for that lock, or zero if that is unknown.
    pub since: Revision,
}

/// Whether an item holds a lock or a semaphore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockState {
    /// It has this position in a queue. The lowest holds the lock.
    Queued(i64),
    /// It holds a lock whose waiters store nothing, so their number is unknown.
    Exclusive,
    /// It is one of the holders of a semaphore.
    Holding,
    /// It waits for a semaphore.
    Waiting,
}

/// A change of one name. `None` means that it does not exist.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names are enough")]
pub struct Edit {
    pub name: Vec<u8>,
    pub before: Option<Item>,
    pub after: Option<Item>,
}

impl Edit {
    /// Whether it changes the value, the attributes, or whether the name exists.
    pub fn changes_content(&self) -> bool {
        content(self.before.as_ref()) != content(self.after.as_ref())
    }

    pub(crate) fn bytes(&self) -> usize {
        let items = self.before.iter().chain(&self.after);
        ITEM_BYTES + self.name.len() + items.map(|item| item.value.len()).sum::<usize>()
    }
}

/// The result of [`Space::write`].
#[derive(Debug, Default)]
pub struct Written {
    /// The revisions that were created, if they are known.
    pub revisions: Vec<Revision>,
    /// The index of each edit that was not made, and why.
    pub skipped: Vec<(usize, String)>,
    /// Why the remaining edits were given up.
    pub failure: Option<CallError>,
}

/// Turns each next revision into edits, with their authors if the revision itself names them.
pub type Decoder<'a> = Box<dyn FnMut(&Change) -> Vec<(Edit, Option<Author>)> + Send + 'a>;

/// Items whose names are paths, as a frontend serves them now.
pub trait Tree: Send + Sync {
    /// Returns one item.
    fn get(&self, name: &[u8]) -> Option<Item>;

    /// Returns the first `count` entries after the name `after` that are directly in `folder`, which ends with a slash.
    /// They are ordered by name.
    fn entries(&self, folder: &[u8], after: &[u8], count: usize) -> Vec<(Vec<u8>, TreeEntry)>;

    /// Returns the number of items in a folder, at any depth.
    fn count(&self, folder: &[u8]) -> u64;
}

/// See [`Tree::entries`].
pub enum TreeEntry {
    /// An item.
    Item(Item),
    /// The descendants of an item. Its name is the item's, and a slash.
    Folder,
}

/// The names and values of one protocol.
#[async_trait]
pub trait Space: Send + Sync {
    /// Returns the etcd keys that hold a selection. The ranges do not overlap.
    fn ranges(&self, selection: &Selection) -> Vec<KeyRange>;

    /// Like [`Space::ranges`], without large parts whose keys are all hidden.
    fn shown_ranges(&self, selection: &Selection) -> Vec<KeyRange> {
        self.ranges(selection)
    }

    /// Returns the present items of a space that [needs all keys](Space::needs_all_keys). In any other space, each key ends
    /// with its name.
    fn tree(&self) -> Option<&dyn Tree> {
        None
    }

    /// Whether a name belongs to a selection.
    fn selects(&self, selection: &Selection, name: &[u8]) -> bool {
        name == selection.name || (selection.is_prefix && name.starts_with(&selection.name))
    }

    /// Returns the name and item of one record, or `None` to hide it.
    fn item(&self, record: &Record) -> Option<(Vec<u8>, Item)>;

    /// Whether a record or a change means something only together with all other keys of the ranges. Such a space
    /// has its own [`Space::items`] and [`Space::decoder`].
    fn needs_all_keys(&self) -> bool {
        false
    }

    /// Visits the items in the records of a revision. It may leave out those that are not selected.
    fn items(
        &self,
        _selection: &Selection,
        _revision: Revision,
        records: Vec<Record>,
        visit: &mut dyn FnMut(Vec<u8>, Item),
    ) {
        let items = records.iter().filter_map(|record| self.item(record));
        items.for_each(|(name, item)| visit(name, item));
    }

    /// Returns a decoder for the changes after a revision. It gets that revision's records if it needs all keys, and may leave
    /// out the edits that are not selected.
    fn decoder(
        &self,
        _selection: &Selection,
        _revision: Revision,
        _records: Vec<Record>,
    ) -> Decoder<'_> {
        Box::new(move |change| {
            let edits = change.events.iter().filter_map(|event| {
                let (name, item) = self.item(&event.record)?;
                let before = event
                    .previous
                    .as_ref()
                    .and_then(|record| Some(self.item(record)?.1));
                let after = (!event.record.is_tombstone()).then_some(item);
                Some((
                    Edit {
                        name,
                        before,
                        after,
                    },
                    None,
                ))
            });
            edits.collect()
        })
    }

    /// Returns where the space keeps former values beyond etcd's compaction, if it does.
    fn versions(&self) -> Option<Versions> {
        None
    }

    /// Returns the owner of an item that has one. Other keys of the `replica` can decide whether it holds a lock.
    fn ownership(
        &self,
        _name: &[u8],
        _item: &Item,
        _replica: &SharedKeyspace,
    ) -> Option<Ownership> {
        None
    }

    /// Returns `before` with another value, or else a new item. Fails if the protocol does not allow the name.
    fn with_value(&self, _name: &[u8], before: Option<&Item>, value: Bytes) -> Result<Item, Error> {
        Ok(Item {
            value,
            ..before.cloned().unwrap_or_default()
        })
    }

    /// Returns what the protocol's exported files store beside a value, such as its type.
    fn file_attribute(&self, _item: &Item) -> String {
        String::new()
    }

    /// Returns `item` with another [`Space::file_attribute`].
    fn with_file_attribute(&self, _item: Item, _attribute: &str) -> Result<Item, Error> {
        Err(Error::Other(
            "attribute: these names have none. Leave it out".to_owned(),
        ))
    }

    /// Returns the descriptions that the protocol's exported files store beside a value.
    fn descriptions(&self, _item: &Item) -> Descriptions {
        Descriptions::new()
    }

    /// Returns `item` with some of its [`Space::descriptions`] replaced.
    fn with_descriptions(&self, _item: Item, _new: &Descriptions) -> Result<Item, Error> {
        Err(Error::Other(
            "descriptions: these names have none. Leave them out".to_owned(),
        ))
    }

    /// Whether an item has its own access rules, which end with its deletion.
    fn deletes_rules_with_items(&self) -> bool {
        false
    }

    /// Whether the access rules for the `past` item depend on more than the `present` one, such as a deletion between them.
    fn needs_rules_between(&self, _past: &Item, _present: &Item) -> bool {
        false
    }

    /// Changes the access rules that an edit sets, so that they give nobody access back. Returns whether they changed.
    fn keep_access(&self, _edit: &mut Edit) -> bool {
        false
    }

    /// Returns why an operator must never make this edit.
    fn refusal(&self, _edit: &Edit) -> Option<&'static str> {
        None
    }

    /// Makes each edit unless its name is no longer at the version of `before`.
    async fn write(&self, cluster: &Cluster, edits: &[Edit]) -> Result<Written, Error>;
}

/// Splits edits into runs of at most `count` edits and `bytes` bytes. A larger edit is a run of its own.
pub(crate) fn runs(edits: &[Edit], count: usize, bytes: usize) -> Vec<std::ops::Range<usize>> {
    let mut runs = Vec::<std::ops::Range<usize>>::new();
    let mut sum = 0;
    for (index, edit) in edits.iter().enumerate() {
        // A key is in the guard too.
        let size = 2 * edit.name.len() + edit.after.as_ref().map_or(0, |item| item.value.len());
        sum += size;
        match runs
            .last_mut()
            .filter(|run| run.len() < count && sum <= bytes)
        {
            Some(run) => run.end += 1,
            None => {
                runs.push(index..index + 1);
                sum = size;
            }
        }
    }
    runs
}
