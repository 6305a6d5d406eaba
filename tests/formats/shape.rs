//! Reduces what a sample has stored to what two runs of one release have in common.
//!
//! That is the names of files and keys, and in JSON the names and types of the fields, and the words that could be the
//! variants of an enum. Of any other value it is the kind of its contents, or its length.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow};
use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hmac,
};
use meridian_keyspace::varint;
use serde_json::Value;

use crate::{
    dump,
    machines::{Machines, NAMES},
    sample::Sample,
};

/// The texts and the names in these fields depend on timing. The last three are the values of whatever a failover loses, and
/// the region of its author, which the archive has only if the home lived long enough.
const TIMED_FIELDS: &[&str] = &[
    ".Status",
    ".in_sync",
    ".RTTms",
    ".Order[]",
    ".old",
    ".new",
    ".stamps[][].region",
];

/// This file also lists the attempts that have failed, and a machine has it only if it has watched a move.
const MOVES: &str = "moves.json";

/// Whether these keys under `meridian/v1/zookeeper/` exist depends on timing, as it does for a key on a lease.
const TIMED_KEYS: &[&str] = &["closed/", "failover", "horizon", "purged"];

/// By the name of a file, a key or an archive's object, followed by a path into its JSON.
#[derive(Default)]
pub(crate) struct Shapes(BTreeMap<String, BTreeSet<String>>);

impl Shapes {
    pub(crate) fn of(sample: &Sample) -> Result<Self> {
        let mut shapes = Self::default();
        for (key, entry) in sample.keys()?.iter().chain(&sample.arbiter()?) {
            let key = without_ids(key);
            let is_timed = |name: &&str| key.contains(&format!("zookeeper/{name}"));
            if entry["lease"].is_null() && !TIMED_KEYS.iter().any(is_timed) {
                shapes.add("keys", key.clone());
            }
            shapes.add_value(&key, &dump::value(entry)?);
        }
        let machines = sample.unpack(Machines::new()?)?;
        let root = machines.dir();
        for file in NAMES.iter().flat_map(|name| files(&root.join(name))) {
            let name = without_ids(&file.strip_prefix(root)?.display().to_string());
            // The node was stopped while it wrote this temporary file.
            if name.ends_with(".new") {
                continue;
            }
            if !name.ends_with(MOVES) {
                shapes.add("files", name.clone());
            }
            shapes.add_value(&name, &fs::read(&file)?);
        }
        let key = fs::read(root.join("us/archive.key"))?;
        for file in files(&root.join("archive")) {
            let name = file
                .strip_prefix(root.join("archive"))?
                .display()
                .to_string();
            // The archiver was stopped while it wrote this temporary file.
            if name.contains('#') {
                continue;
            }
            shapes
                .add_object(key.trim_ascii(), &name, &fs::read(&file)?)
                .with_context(|| name)?;
        }
        Ok(shapes)
    }

    /// Compares what both have. A list or an option that is empty in one run has no contents to compare.
    pub(crate) fn differences(&self, sample: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        for (place, written) in &self.0 {
            let stored = sample.0.get(place).unwrap_or(written);
            let added = written
                .difference(stored)
                .map(|item| format!("{place}: new {item}"));
            let missing = stored
                .difference(written)
                .map(|item| format!("{place}: no more {item}"));
            if !place.contains(MOVES) {
                lines.extend(added);
            }
            lines.extend(missing);
        }
        lines
    }

    fn add(&mut self, place: &str, item: String) {
        self.0.entry(place.to_owned()).or_default().insert(item);
    }

    /// A value can be several JSON documents, or one that precedes a user's data.
    fn add_value(&mut self, place: &str, value: &[u8]) {
        let documents = serde_json::Deserializer::from_slice(value).into_iter();
        let mut documents = documents.map_while(Result::ok).peekable();
        // A binary value can start with a bracket by chance.
        if matches!(documents.peek(), Some(Value::Object(_) | Value::Array(_))) {
            self.add(place, "JSON".to_owned());
            for document in documents {
                self.add_json(&format!("{place} "), &document);
            }
        } else if let Ok(text) = str::from_utf8(value)
            && !text.contains('\0')
        {
            // The lines of a PEM file are its labels and base64, and other files have one or two words before their data.
            for line in text.lines() {
                let words = line
                    .split([' ', '='])
                    .filter(|word| is_word(word) && word.to_lowercase() == *word);
                match line.strip_prefix("-----BEGIN ") {
                    Some(label) => self.add(place, label.to_owned()),
                    None if text.starts_with("-----") => {}
                    None => self.add(place, format!("line {:?}", Vec::from_iter(words))),
                }
            }
        } else if place.ends_with(".crl") {
            // Its signature varies in length.
            self.add(place, "DER".to_owned());
        } else {
            self.add(place, format!("{} bytes", value.len()));
        }
    }

    fn add_json(&mut self, place: &str, value: &Value) {
        // An archive has whichever states of the record and the settings it has seen. Their own files show their fields.
        let is_timed = TIMED_FIELDS.iter().any(|field| place.ends_with(field))
            || place.contains("body.installation .");
        match value {
            Value::Null => {}
            Value::Bool(_) => self.add(place, "boolean".to_owned()),
            Value::Number(_) => self.add(place, "number".to_owned()),
            Value::String(_) | Value::Object(_) if is_timed => self.add(place, "data".to_owned()),
            Value::String(text) if text.starts_with('{') => self.add_value(place, text.as_bytes()),
            Value::String(text) => {
                let word = if is_word(text) { text } else { "" };
                self.add(place, format!("string {word}"));
            }
            Value::Array(items) => items
                .iter()
                .for_each(|item| self.add_json(&format!("{place}[]"), item)),
            Value::Object(fields) => {
                for (name, value) in fields {
                    let name = without_ids(name);
                    self.add_json(&format!("{place}.{name}"), value);
                    self.add(place, format!("field {name}"));
                }
            }
        }
    }

    /// Opens an object of the archive without the product's code, so that a change of its framing fails here.
    fn add_object(&mut self, key: &[u8], name: &str, object: &[u8]) -> Result<()> {
        let (prefix, rest) = object.split_first_chunk::<33>().context("no prefix")?;
        let header_len = u32::from_be_bytes(*prefix.last_chunk().context("no length")?);
        let (header, body) = rest
            .split_at_checked(header_len as usize)
            .context("no header")?;
        let key = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, key),
            &[prefix, name.as_bytes()].concat(),
        );
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref())?);
        let open = |index: u8, part: &[u8]| {
            let mut part = part.to_vec();
            let opened = key.open_in_place(
                Nonce::assume_unique_for_key([index; 12]),
                Aad::empty(),
                &mut part,
            );
            anyhow::Ok(opened?.to_vec())
        };
        let place = format!("archive/{}", without_ids(name));
        self.add("archive", format!("{place} {}", prefix[..5].escape_ascii()));
        self.add_json(
            &format!("{place} header"),
            &serde_json::from_slice(&open(0, header)?)?,
        );
        let body = zstd::decode_all(&open(1, body)?[..])?;
        let mut rest = &body[..];
        let len = varint::take(&mut rest).map_err(|error| anyhow!("{error:?}"))?;
        let notes = serde_json::from_slice(rest.get(..len as usize).context("no body")?)?;
        self.add_json(&format!("{place} body"), &notes);
        Ok(())
    }
}

fn is_word(text: &str) -> bool {
    (1..=24).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphabetic() || byte == b'_')
}

/// Replaces the parts of a name that are random or count something.
fn without_ids(name: &str) -> String {
    let is_id = |part: &str| {
        part.len() > 3 && part.bytes().all(|byte| byte.is_ascii_hexdigit())
            || part.bytes().any(|byte| byte.is_ascii_digit()) && !part.starts_with('v')
    };
    let parts = name.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
    let replace = |part: &str| {
        let word = part.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        if is_id(word) {
            format!("*{}", &part[word.len()..])
        } else {
            part.to_owned()
        }
    };
    parts.map(replace).collect()
}

/// Lists the files in a tree, without etcd's own.
fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        _ if path.ends_with("member") => Vec::new(),
        Ok(entries) => entries
            .flatten()
            .flat_map(|entry| files(&entry.path()))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}
