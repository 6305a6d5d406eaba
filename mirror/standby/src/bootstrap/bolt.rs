//! Reads and edits bbolt files (format version 2), the database format of etcd's snapshots.
//!
//! etcd has no API that changes a lease's TTL, removes revisions or returns password hashes. So a bootstrap and the copying of
//! users work on the snapshot file, and this module implements as much of the format as they need.
//!
//! The file is a B+tree of fixed-size pages. It starts with two meta pages, and the meta page with the higher transaction id points
//! to the root page. All numbers are little-endian. An edit appends pages and then updates the meta pages, so it is atomic. Damaged
//! input must cause an error, never a panic or an endless loop.

use std::{collections::BTreeMap, fs::File, io, ops::Range, os::unix::fs::FileExt};

use bytes::BufMut;
use meridian_keyspace::fnv1a;

/// The size of a page's header: `id` u64, `flags` u16, `count` u16, `overflow` u32.
const PAGE_HEADER_BYTES: usize = 16;

/// The size of an element. In a leaf it has `flags`, `pos`, `ksize` and `vsize`, each u32. In a branch it has `pos` u32, `ksize`
/// u32 and `pgid` u64. `pos` is the offset of the key from the element.
const ELEMENT_BYTES: usize = 16;

/// The size of a bucket's header: `root` u64, `sequence` u64. If `root` is zero, the bucket's only page follows inline.
const BUCKET_HEADER_BYTES: usize = 16;

const BRANCH_PAGE: u16 = 1;
const LEAF_PAGE: u16 = 2;
const META_PAGE: u16 = 4;
const BUCKET_ELEMENT: u64 = 1;
const MAGIC_AND_VERSION: u64 = 0x0000_0002_ed0c_daed;

/// Makes bbolt rebuild the free list when it opens the file, as for etcd's own files.
const NO_FREE_LIST: u64 = u64::MAX;

/// Maximum entries per page. bbolt reserves the count 0xffff.
const ELEMENTS_MAX: usize = 0xfffe;

// Limits far above any real database.
const READ_BYTES_MAX: u64 = 16 << 20;
const PAGES_MAX: u64 = 1 << 34;
const DEPTH_MAX: usize = 24;

/// A file cannot be used as an etcd database.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DatabaseError {
    #[error("cannot read or write the snapshot file")]
    Io(#[from] io::Error),
    #[error("the snapshot is not a supported etcd database: {0}")]
    Invalid(&'static str),
    #[error(
        "the database is from etcd {0}, whose format this release of Meridian does not know and will not edit. Upgrade Meridian"
    )]
    UnknownVersion(String),
}
type Result<T> = std::result::Result<T, DatabaseError>;

const DAMAGED: DatabaseError = DatabaseError::Invalid("a page is damaged");
const CYCLE: DatabaseError = DatabaseError::Invalid("its pages form a cycle");

/// A key and its value. The value can be a nested bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) is_bucket: bool,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

pub(crate) enum Bucket {
    Root(u64),
    Inline(Vec<u8>),
}

#[derive(Clone, Copy, Default)]
struct Meta {
    page_bytes: u64,
    flags: u64,
    root: u64,
    sequence: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &impl FileExt, offset: u64) -> Result<Self> {
        let mut bytes = [0; 64];
        file.read_exact_at(&mut bytes, offset + PAGE_HEADER_BYTES as u64)?;
        let field = |at, len| number(&bytes, at, len);
        let meta = Self {
            page_bytes: field(8, 4)?,
            flags: field(12, 4)?,
            root: field(16, 8)?,
            sequence: field(24, 8)?,
            pages: field(40, 8)?,
            transaction: field(48, 8)?,
        };
        let is_valid = field(0, 8)? == MAGIC_AND_VERSION
            && field(56, 8)? == fnv1a(&bytes[..56])
            && meta.page_bytes.is_power_of_two()
            && (512..=1 << 20).contains(&meta.page_bytes)
            && meta.pages < PAGES_MAX;
        if is_valid { Ok(meta) } else { Err(DAMAGED) }
    }

    fn encode(self) -> Vec<u8> {
        let words = [
            MAGIC_AND_VERSION,
            self.page_bytes | (self.flags << 32),
            self.root,
            self.sequence,
            NO_FREE_LIST,
            self.pages,
            self.transaction,
        ];
        let mut bytes = words.map(u64::to_le_bytes).concat();
        bytes.put_u64_le(fnv1a(&bytes));
        bytes
    }
}

/// A database file that no other process writes to.
pub(crate) struct Database<'a, F = File> {
    file: &'a F,
    meta: Meta,
}

impl<'a, F: FileExt> Database<'a, F> {
    pub(crate) fn open(file: &'a F) -> Result<Self> {
        let first = match Meta::read(file, 0) {
            Err(error @ DatabaseError::Io(_)) => return Err(error),
            meta => meta.ok(),
        };
        let sizes = first.map_or(vec![4096, 16384, 65536], |meta| vec![meta.page_bytes]);
        let second = sizes.into_iter().flat_map(|size| Meta::read(file, size));
        let newest = second.chain(first).max_by_key(|meta| meta.transaction);
        let meta = newest.ok_or(DatabaseError::Invalid("it has no valid meta page"))?;
        Ok(Self { file, meta })
    }

    /// Returns the size of all pages. The file can be longer.
    pub(crate) fn bytes(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    /// Returns a top-level bucket.
    pub(crate) fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>> {
        let Some(entry) = self.get(&Bucket::Root(self.meta.root), name)? else {
            return Ok(None);
        };
        if !entry.is_bucket {
            return Err(DAMAGED);
        }
        let inline = entry.value.get(BUCKET_HEADER_BYTES..).ok_or(DAMAGED)?;
        match number(&entry.value, 0, 8)? {
            0 if page_kind(inline)? == LEAF_PAGE => Ok(Some(Bucket::Inline(inline.to_vec()))),
            root => Ok(Some(Bucket::Root(root))),
        }
    }

    /// Finds a key by scanning the whole bucket.
    pub(crate) fn get(&self, bucket: &Bucket, key: &[u8]) -> Result<Option<Entry>> {
        let mut found = None;
        self.for_each(bucket, |entry| {
            if entry.key == key {
                found = Some(entry);
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Visits all entries in key order. The bucket's values must be small.
    pub(crate) fn for_each(
        &self,
        bucket: &Bucket,
        mut visit: impl FnMut(Entry) -> Result<()>,
    ) -> Result<()> {
        let top = match bucket {
            Bucket::Root(id) => self.read(*id, 0, None)?,
            Bucket::Inline(page) => page.clone(),
        };
        let mut path = vec![(0..element_count(&top)?, top)];
        let mut pages_left = self.meta.pages;
        while let Some((indexes, page)) = path.last_mut() {
            match indexes.next() {
                None => _ = path.pop(),
                Some(index) if page_kind(page)? == LEAF_PAGE => visit(leaf_entry(page, index)?)?,
                Some(index) => {
                    let child = self.read(number(page, element_offset(index) + 8, 8)?, 0, None)?;
                    if path.len() >= DEPTH_MAX || pages_left == 0 {
                        return Err(CYCLE);
                    }
                    pages_left -= 1;
                    path.push((0..element_count(&child)?, child));
                }
            }
        }
        Ok(())
    }

    /// Returns the last key without reading any values, which can be large.
    pub(crate) fn last_key(&self, bucket: &Bucket) -> Result<Option<Vec<u8>>> {
        let mut id = match bucket {
            Bucket::Root(id) => *id,
            Bucket::Inline(page) => {
                let last = element_count(page)?.checked_sub(1);
                return last.map(|last| Ok(leaf_entry(page, last)?.key)).transpose();
            }
        };
        for _ in 0..DEPTH_MAX {
            let header = self.read(id, 0, Some(PAGE_HEADER_BYTES as u64))?;
            let Some(last) = element_count(&header)?.checked_sub(1) else {
                return Ok(None);
            };
            let at = element_offset(last);
            let element = self.read(id, at, Some(ELEMENT_BYTES as u64))?;
            if page_kind(&header)? == LEAF_PAGE {
                let pos = number(&element, 4, 4)?;
                let len = number(&element, 8, 4)?;
                return self.read(id, at + pos, Some(len)).map(Some);
            }
            id = number(&element, 8, 8)?;
        }
        Err(CYCLE)
    }

    /// Reads `len` bytes of a branch or leaf page, or all of it including its overflow pages.
    fn read(&self, id: u64, offset: u64, len: Option<u64>) -> Result<Vec<u8>> {
        if !(2..self.meta.pages).contains(&id) {
            return Err(DAMAGED);
        }
        let start = id * self.meta.page_bytes;
        let mut header = [0; PAGE_HEADER_BYTES];
        self.file.read_exact_at(&mut header, start)?;
        let size = (number(&header, 12, 4)? + 1) * self.meta.page_bytes;
        let len = len.unwrap_or(size);
        if number(&header, 0, 8)? != id
            || !matches!(page_kind(&header)?, BRANCH_PAGE | LEAF_PAGE)
            || start + size > self.bytes()
            || offset + len > size
            || len > READ_BYTES_MAX
        {
            return Err(DAMAGED);
        }
        let mut bytes = vec![0; len as usize];
        self.file.read_exact_at(&mut bytes, start + offset)?;
        Ok(bytes)
    }
}

impl Database<'_> {
    /// Fills an empty file with top-level buckets.
    pub(crate) fn create(file: &File, buckets: Vec<(&str, Vec<Entry>)>) -> Result<()> {
        let meta = Meta {
            page_bytes: 4096,
            pages: 2,
            ..Meta::default()
        };
        let mut database = Database { file, meta };
        let mut roots = Vec::new();
        for (name, entries) in buckets {
            let root = database.append_tree(LEAF_PAGE, entries)?;
            roots.push(Entry {
                is_bucket: true,
                key: name.into(),
                value: [root, 0].map(u64::to_le_bytes).concat(),
            });
        }
        database.meta.root = database.append_tree(LEAF_PAGE, roots)?;
        database.commit()
    }

    /// Atomically creates or replaces a top-level bucket.
    pub(crate) fn put_bucket(mut self, name: &[u8], entries: Vec<Entry>) -> Result<()> {
        let root = self.append_tree(LEAF_PAGE, entries)?;
        self.set_bucket(name, root)
    }

    /// Atomically removes a top-level bucket's entries from the key `limit` on. Only the last leaf and the branches
    /// are written again.
    pub(crate) fn truncate_bucket(mut self, name: &[u8], limit: &[u8]) -> Result<()> {
        let mut leaves = Vec::new();
        let last = match self.bucket(name)?.ok_or(DAMAGED)? {
            Bucket::Root(root) => {
                self.find_leaves(child(Vec::new(), root), limit, DEPTH_MAX, &mut leaves)?;
                Bucket::Root(number(&leaves.pop().ok_or(DAMAGED)?.value, 0, 8)?)
            }
            inline @ Bucket::Inline(_) => inline,
        };
        let mut entries = Vec::new();
        self.for_each(&last, |entry| {
            if entry.key[..] < *limit {
                entries.push(entry);
            }
            Ok(())
        })?;
        if leaves.is_empty() {
            return self.put_bucket(name, entries);
        }
        let key = entries.first().ok_or(DAMAGED)?.key.clone();
        leaves.push(child(key, self.append_page(LEAF_PAGE, &entries)?));
        let root = self.append_tree(BRANCH_PAGE, leaves)?;
        self.set_bucket(name, root)
    }

    /// Collects the leaves under a branch's `entry` whose first key is below `limit`.
    fn find_leaves(
        &self,
        entry: Entry,
        limit: &[u8],
        depth: usize,
        leaves: &mut Vec<Entry>,
    ) -> Result<()> {
        if depth == 0 || leaves.len() as u64 > self.meta.pages {
            return Err(CYCLE);
        }
        let id = number(&entry.value, 0, 8)?;
        if page_kind(&self.read(id, 0, Some(PAGE_HEADER_BYTES as u64))?)? == LEAF_PAGE {
            leaves.push(entry);
            return Ok(());
        }
        let page = self.read(id, 0, None)?;
        for at in (0..element_count(&page)?).map(element_offset) {
            let key = slice(&page, at + number(&page, at, 4)?, number(&page, at + 4, 4)?)?;
            if key < limit {
                let entry = child(key.to_vec(), number(&page, at + 8, 8)?);
                self.find_leaves(entry, limit, depth - 1, leaves)?;
            }
        }
        Ok(())
    }

    fn set_bucket(mut self, name: &[u8], root: u64) -> Result<()> {
        let mut buckets = Vec::new();
        let mut sequence = 0;
        self.for_each(&Bucket::Root(self.meta.root), |entry| {
            if entry.key == name {
                sequence = number(&entry.value, 8, 8)?;
            } else {
                buckets.push(entry);
            }
            Ok(())
        })?;
        buckets.push(Entry {
            is_bucket: true,
            key: name.to_vec(),
            value: [root, sequence].map(u64::to_le_bytes).concat(),
        });
        self.meta.root = self.append_tree(LEAF_PAGE, buckets)?;
        self.commit()
    }

    /// Makes the appended pages the current state. They reach the disk before the meta pages that point to them.
    fn commit(mut self) -> Result<()> {
        self.file.sync_data()?;
        for id in [1, 0] {
            self.meta.transaction += 1;
            self.write_page(id, META_PAGE, 0, &self.meta.encode())?;
        }
        self.file.set_len(self.bytes())?;
        Ok(self.file.sync_data()?)
    }

    /// Writes a tree from the bottom up, and returns its root page. `level` has the entries of the lowest level, whose pages are of
    /// `kind`.
    fn append_tree(&mut self, mut kind: u16, mut level: Vec<Entry>) -> Result<u64> {
        level.sort_by(|a, b| a.key.cmp(&b.key));
        while self.count_fitting(&level) < level.len() {
            let mut rest = &level[..];
            let mut parents = Vec::new();
            while !rest.is_empty() {
                let entries;
                (entries, rest) = rest.split_at(self.count_fitting(rest));
                parents.push(child(
                    entries[0].key.clone(),
                    self.append_page(kind, entries)?,
                ));
            }
            (level, kind) = (parents, BRANCH_PAGE);
        }
        self.append_page(kind, &level)
    }

    /// Returns how many entries go into the next page: at least two, and never all but one. bbolt panics when it
    /// deletes from under a branch that has a single child.
    fn count_fitting(&self, entries: &[Entry]) -> usize {
        let mut bytes = PAGE_HEADER_BYTES;
        let fitting = entries.iter().take(ELEMENTS_MAX).take_while(|entry| {
            bytes += ELEMENT_BYTES + entry.key.len() + entry.value.len();
            bytes as u64 <= self.meta.page_bytes
        });
        match fitting.count().max(2) {
            count if count + 1 >= entries.len() => entries.len(),
            count => count,
        }
    }

    /// Appends a page with `entries`, and returns its id. In a branch, the values of the entries are the ids of the children.
    fn append_page(&mut self, kind: u16, entries: &[Entry]) -> Result<u64> {
        let mut elements = Vec::<u8>::new();
        let mut data = Vec::<u8>::new();
        for (index, entry) in entries.iter().enumerate() {
            let pos = (entries.len() - index) * ELEMENT_BYTES + data.len();
            let words = [
                entry.is_bucket.into(),
                pos,
                entry.key.len(),
                entry.value.len(),
            ];
            let words = words.map(|word| (word as u32).to_le_bytes());
            data.extend(&entry.key);
            if kind == LEAF_PAGE {
                elements.extend(words.as_flattened());
                data.extend(&entry.value);
            } else {
                elements.extend(words[1..3].as_flattened());
                elements.extend(&entry.value);
            }
        }
        let id = self.meta.pages;
        self.meta.pages += self.write_page(id, kind, entries.len(), &[elements, data].concat())?;
        Ok(id)
    }

    /// Writes one page with its overflow pages, and returns how many pages that took.
    fn write_page(&self, id: u64, kind: u16, count: usize, body: &[u8]) -> Result<u64> {
        let pages = ((PAGE_HEADER_BYTES + body.len()) as u64).div_ceil(self.meta.page_bytes);
        let mut bytes = id.to_le_bytes().to_vec();
        bytes.put_u16_le(kind);
        bytes.put_u16_le(count as u16);
        bytes.put_u32_le(pages as u32 - 1);
        bytes.extend(body);
        bytes.resize((pages * self.meta.page_bytes) as usize, 0);
        self.file.write_all_at(&bytes, id * self.meta.page_bytes)?;
        Ok(pages)
    }
}

/// Collects a database that arrives as a stream, but drops the pages of the bucket `key`. Those pages are almost all of the file,
/// so the rest fits into memory.
#[derive(Default)]
pub(crate) struct PagesWithoutKeys {
    page_bytes: usize,
    /// The kept pages, by their offset in the file.
    pages: BTreeMap<u64, Vec<u8>>,
    incomplete: Vec<u8>,
    next_id: u64,
    /// All pages with an id below this value are kept, because they are overflow pages of a kept page.
    keep_until: u64,
}

impl PagesWithoutKeys {
    /// Adds the next bytes of the file.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.incomplete.extend(bytes);
        if self.page_bytes == 0 {
            let Some(page_bytes) = page_bytes(&self.incomplete)? else {
                return Ok(());
            };
            self.page_bytes = page_bytes;
            self.keep_until = 2;
        }
        // Examine every page by itself instead of skipping overflow pages, because the header of a free page can claim pages that
        // are in use again.
        for page in self.incomplete.chunks_exact(self.page_bytes) {
            let kind = page_kind(page)?;
            if number(page, 0, 8)? == self.next_id
                && matches!(kind, BRANCH_PAGE | LEAF_PAGE)
                && !starts_with_revision(page, kind).unwrap_or(false)
            {
                let overflow = number(page, 12, 4)?.min(READ_BYTES_MAX / self.page_bytes as u64);
                self.keep_until = self.keep_until.max(self.next_id + 1 + overflow);
            }
            if self.next_id < self.keep_until {
                self.pages
                    .insert(self.next_id * self.page_bytes as u64, page.to_vec());
            }
            self.next_id += 1;
        }
        let complete = self.incomplete.len() / self.page_bytes * self.page_bytes;
        self.incomplete.drain(..complete);
        Ok(())
    }
}

/// Returns the page size of a file that begins with `start`, or `None` if `start` is too short to show it.
pub(super) fn page_bytes(start: &[u8]) -> Result<Option<usize>> {
    match number(start, PAGE_HEADER_BYTES as u64 + 8, 4) {
        Ok(size @ 512..=0x10_0000) => Ok(Some(size as usize)),
        Ok(_) => Err(DAMAGED),
        Err(_) => Ok(None),
    }
}

/// The byte ranges of the key and the value of one element in a leaf.
pub(super) struct Element {
    is_bucket: bool,
    pub(super) key: Range<usize>,
    pub(super) value: Range<usize>,
}

/// Returns the elements of the page `id`, which starts at the beginning of `bytes`, if that page is a leaf.
///
/// If the page holds the bucket named `inline` as an inline bucket, the result includes that bucket's elements. Elements that end
/// beyond `bytes` are left out. The page may be a free page with arbitrary contents.
pub(super) fn elements_of_leaf(bytes: &[u8], id: u64, inline: &[u8]) -> Vec<Element> {
    if number(bytes, 0, 8).ok() != Some(id) {
        return Vec::new();
    }
    let (buckets, mut elements): (Vec<_>, _) =
        leaf_elements(bytes, 0).partition(|element| element.is_bucket);
    for Element { key, value, .. } in buckets {
        if bytes[key] == *inline && number(&bytes[value.clone()], 0, 8).ok() == Some(0) {
            elements.extend(leaf_elements(
                &bytes[..value.end],
                value.start + BUCKET_HEADER_BYTES,
            ));
        }
    }
    elements
}

/// The readable elements of the leaf that begins at `start`.
fn leaf_elements(bytes: &[u8], start: usize) -> impl Iterator<Item = Element> {
    let page = bytes.get(start..).unwrap_or_default();
    let count = match page_kind(page) {
        Ok(LEAF_PAGE) => element_count(page).unwrap_or(0),
        _ => 0,
    };
    (0..count).map_while(move |index| leaf_element(bytes, start, index).ok())
}

fn leaf_element(bytes: &[u8], start: usize, index: usize) -> Result<Element> {
    let at = start as u64 + element_offset(index);
    let word = |offset| number(bytes, at + offset, 4);
    let key = at + word(4)?;
    let value = key + word(8)?;
    let end = value + word(12)?;
    if end > bytes.len() as u64 {
        return Err(DAMAGED);
    }
    Ok(Element {
        is_bucket: word(0)? & BUCKET_ELEMENT != 0,
        key: key as usize..value as usize,
        value: value as usize..end as usize,
    })
}

/// Whether the page's first key is a revision: `main` u64, an underscore, `sub` u64, and a mark if it is a deletion.
fn starts_with_revision(page: &[u8], kind: u16) -> Result<bool> {
    let at = element_offset(0) + if kind == LEAF_PAGE { 4 } else { 0 };
    let key = slice(
        page,
        element_offset(0) + number(page, at, 4)?,
        number(page, at + 4, 4)?,
    )?;
    Ok(element_count(page)? > 0 && matches!(key.len(), 17 | 18) && key[0] == 0 && key[8] == b'_')
}

impl FileExt for PagesWithoutKeys {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let page = self.pages.range(..=offset).next_back();
        let rest = page.and_then(|(start, page)| page.get((offset - start) as usize..));
        io::Read::read(&mut rest.unwrap_or_default(), buffer)
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The entry of a branch for the page `id`, which starts with `key`.
fn child(key: Vec<u8>, id: u64) -> Entry {
    Entry {
        is_bucket: false,
        key,
        value: id.to_le_bytes().to_vec(),
    }
}

fn slice(bytes: &[u8], at: u64, len: u64) -> Result<&[u8]> {
    bytes.get(at as usize..(at + len) as usize).ok_or(DAMAGED)
}

fn number(bytes: &[u8], at: u64, len: u64) -> Result<u64> {
    Ok(bytes::Buf::get_uint_le(
        &mut slice(bytes, at, len)?,
        len as usize,
    ))
}

fn page_kind(page: &[u8]) -> Result<u16> {
    Ok(number(page, 8, 2)? as u16)
}

fn element_count(page: &[u8]) -> Result<usize> {
    Ok(number(page, 10, 2)? as usize)
}

fn element_offset(index: usize) -> u64 {
    (PAGE_HEADER_BYTES + index * ELEMENT_BYTES) as u64
}

fn leaf_entry(page: &[u8], index: usize) -> Result<Entry> {
    let element = leaf_element(page, 0, index)?;
    Ok(Entry {
        is_bucket: element.is_bucket,
        key: page[element.key].to_vec(),
        value: page[element.value].to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Database<'_> {
        /// Creates a database whose bucket `key` has `count` entries.
        pub(crate) fn temporary(count: usize) -> File {
            let file = tempfile::tempfile().unwrap();
            let meta = Meta {
                page_bytes: 4096,
                pages: 2,
                ..Meta::default()
            };
            let mut database = Database { file: &file, meta };
            database.meta.root = database.append_tree(LEAF_PAGE, Vec::new()).unwrap();
            database
                .put_bucket(b"key", entries(count).collect())
                .unwrap();
            file
        }
    }

    fn entries(count: usize) -> impl Iterator<Item = Entry> {
        (0..count as u64).map(|i| Entry {
            is_bucket: false,
            key: (i * 7).to_be_bytes().to_vec(),
            value: vec![i as u8; (i % 23) as usize],
        })
    }

    /// Returns whether the file has the contents of `Database::temporary(count)`.
    fn is_intact(file: &File, count: usize) -> Result<bool> {
        let database = Database::open(file)?;
        let bucket = database.bucket(b"key")?.ok_or(DAMAGED)?;
        let last = database.last_key(&bucket);
        let mut actual = Vec::new();
        database.for_each(&bucket, |entry| {
            actual.push(entry);
            Ok(())
        })?;
        Ok(entries(count).eq(actual) && last? == entries(count).last().map(|entry| entry.key))
    }

    #[test]
    fn truncated_bucket_has_exactly_the_earlier_entries() {
        for (count, kept) in [
            (9, 0),
            (9, 4),
            (900, 1),
            (900, 118),
            (900, 900),
            (60_000, 41_234),
        ] {
            let file = Database::temporary(count);
            let limit = (kept as u64 * 7).to_be_bytes();
            let database = Database::open(&file).unwrap();
            database.truncate_bucket(b"key", &limit).unwrap();
            assert!(is_intact(&file, kept).unwrap(), "{kept} of {count}");
        }
    }

    #[test]
    fn buckets_of_any_depth_round_trip() {
        for count in [0, 1, 117, 118, 5_000, 60_000] {
            assert!(is_intact(&Database::temporary(count), count).unwrap());
        }
    }

    #[test]
    fn stream_keeps_all_but_the_pages_of_keys() {
        let file = Database::temporary(5_000);
        let revisions = (0..2_000u64).map(|main| Entry {
            is_bucket: false,
            key: [&main.to_be_bytes()[..], b"_", &[0; 8]].concat(),
            value: vec![2; 3_000],
        });
        let large = Entry {
            is_bucket: false,
            key: b"role".to_vec(),
            value: vec![1; 20_000],
        };
        for (name, entries) in [
            (&b"revisions"[..], revisions.collect()),
            (b"roles", vec![large.clone()]),
        ] {
            Database::open(&file)
                .unwrap()
                .put_bucket(name, entries)
                .unwrap();
        }
        let mut bytes = Vec::new();
        let mut pages = PagesWithoutKeys::default();
        io::Read::read_to_end(&mut &file, &mut bytes).unwrap();
        bytes
            .chunks(1_000)
            .for_each(|part| pages.push(part).unwrap());
        assert!(pages.pages.len() * 4096 < bytes.len() / 20);
        let database = Database::open(&pages).unwrap();
        let get = |name: &[u8], key: &[u8]| {
            database
                .get(&database.bucket(name).unwrap().unwrap(), key)
                .unwrap()
        };
        assert_eq!(get(b"roles", b"role"), Some(large));
        assert!(get(b"key", &700u64.to_be_bytes()).is_some());
    }

    #[test]
    fn uncommitted_pages_change_nothing() {
        let file = Database::temporary(3);
        let mut database = Database::open(&file).unwrap();
        database
            .append_tree(LEAF_PAGE, entries(500).collect())
            .unwrap();
        assert!(is_intact(&file, 3).unwrap());
    }

    #[test]
    fn either_meta_page_is_enough() {
        for page in [0, 1] {
            let file = Database::temporary(3);
            file.write_all_at(&[0xff; 64], page * 4096 + 16).unwrap();
            assert!(is_intact(&file, 3).unwrap());
        }
    }

    proptest! {
        #[test]
        fn damaged_pages_never_cause_a_panic(
            damage in prop::collection::vec((2..9u64, 0..96u64, any::<u8>()), 1..6),
        ) {
            let file = Database::temporary(400);
            for (page, offset, byte) in damage {
                file.write_all_at(&[byte], page * 4096 + offset).unwrap();
            }
            let _ = is_intact(&file, 400);
        }
    }
}
