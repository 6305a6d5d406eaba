//! Reads, writes and watches configs. A stored value is one line of JSON, and then the content.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use md5::{Digest, Md5};
use meridian_catalog::{
    catalog::Topic,
    draft::StoredValue,
    model::{is_default, to_json},
    permissions::Access,
};
use meridian_engine::View;
use meridian_history::Item;
use meridian_keyspace::Record;
use meridian_runtime::{
    limits::{self, ResponseKind},
    unix_ms,
};
use serde::{Deserialize, Serialize};

use crate::{
    call::{Call, Client},
    error::{Error, Kind, Result, ensure},
    names::{self, ConfigName, Variant},
    versions::{self, Update},
};

/// Nacos stores any other type as the first.
pub(crate) const TYPES: [&str; 7] = ["text", "properties", "yaml", "json", "xml", "html", "toml"];

/// The texts that describe a config to people: the name under which each is stored and which v2 and v3 use, and its
/// name in v1 and gRPC.
pub(crate) const DESCRIPTIONS: [(&str, &str); 7] = [
    ("appName", "appName"),
    ("configTags", "config_tags"),
    ("desc", "desc"),
    ("effect", "effect"),
    ("schema", "schema"),
    ("srcUser", "src_user"),
    ("use", "use"),
];

pub(crate) const ATTRIBUTE_BYTES_MAX: usize = 4096;
const AUDIENCE_BYTES_MAX: usize = 128;

/// How often a listener or subscriber that has lost its right, or its replica, checks whether that is back.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What a publisher sets besides the content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Attributes {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    /// Clients that encrypt the content keep their key here.
    #[serde(rename = "encryptedDataKey", skip_serializing_if = "is_default")]
    pub(crate) encrypted_data_key: String,
    /// The addresses of the clients that get a beta, with commas.
    #[serde(rename = "betaIps", skip_serializing_if = "is_default")]
    pub(crate) beta_ips: String,
    /// By the first names of [`DESCRIPTIONS`]. In a publication, an empty text deletes the stored one, and an absent
    /// text keeps it.
    #[serde(rename = "descriptions", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) descriptions: BTreeMap<String, String>,
}

impl Attributes {
    /// Returns one of [`DESCRIPTIONS`], or else an empty string.
    pub(crate) fn description(&self, name: &str) -> &str {
        self.descriptions.get(name).map_or("", String::as_str)
    }
}

pub(crate) fn known_type(text: &str) -> &'static str {
    TYPES
        .into_iter()
        .find(|known| *known == text)
        .unwrap_or(TYPES[0])
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Header {
    #[serde(rename = "md5")]
    pub(crate) md5: String,
    /// Milliseconds since 1970.
    #[serde(rename = "modified")]
    pub(crate) modified: i64,
    #[serde(rename = "attributes")]
    pub(crate) attributes: Attributes,
}

/// One variant of a config.
pub(crate) struct Config {
    pub(crate) header: Header,
    pub(crate) content: Bytes,
    /// Its last revision, if it was read from a record.
    pub(crate) revision: i64,
}

impl Config {
    pub(crate) fn encode(content: &[u8], attributes: Attributes) -> Vec<u8> {
        let header = Header {
            md5: md5(content),
            modified: unix_ms(),
            attributes,
        };
        [&to_json(&header)[..], b"\n", content].concat()
    }

    /// A value without a header was written directly to etcd, and is all content.
    fn decode(value: &Bytes, revision: i64) -> Self {
        let end = value.iter().position(|byte| *byte == b'\n');
        let parsed = end.and_then(|end| {
            Some((
                serde_json::from_slice(&value[..end]).ok()?,
                value.slice(end + 1..),
            ))
        });
        let (header, content) = parsed.unwrap_or_else(|| {
            let md5 = md5(String::from_utf8_lossy(value).as_bytes());
            (
                Header {
                    md5,
                    modified: 0,
                    attributes: Attributes::default(),
                },
                value.clone(),
            )
        });
        Self {
            header,
            content,
            revision,
        }
    }

    pub(crate) fn of(record: &Record) -> Self {
        Self::decode(&Item::of(record).value, record.mod_revision().get())
    }

    pub(crate) fn read(view: &View, name: &ConfigName, variant: Variant<'_>) -> Option<Self> {
        let key = name.key(variant);
        view.keyspace
            .read(|keys| keys.get(&key).cloned())
            .as_ref()
            .map(Self::of)
    }

    pub(crate) fn text(&self) -> Cow<'_, str> {
        // This check is much faster than the lossy one.
        str::from_utf8(&self.content)
            .map_or_else(|_| String::from_utf8_lossy(&self.content), Cow::Borrowed)
    }

    pub(crate) fn kind(&self) -> &'static str {
        known_type(&self.header.attributes.kind)
    }

    /// Returns the fields of a `ConfigQueryResponse`.
    pub(crate) fn response<'a>(&'a self, variant: Variant<'a>) -> impl Serialize {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Fields<'a> {
            content: Cow<'a, str>,
            md5: &'a str,
            content_type: &'a str,
            last_modified: i64,
            encrypted_data_key: &'a str,
            beta: bool,
            #[serde(skip_serializing_if = "Option::is_none")]
            tag: Option<&'a str>,
        }
        Fields {
            content: self.text(),
            md5: &self.header.md5,
            content_type: self.kind(),
            last_modified: self.header.modified,
            encrypted_data_key: &self.header.attributes.encrypted_data_key,
            beta: variant == Variant::Beta,
            tag: match variant {
                Variant::Tag(tag) => Some(tag),
                Variant::Main | Variant::Beta => None,
            },
        }
    }
}

fn md5(content: &[u8]) -> String {
    format!("{:032x}", u128::from_be_bytes(Md5::digest(content).into()))
}

/// What a client says about itself. It selects a variant, and grants nothing.
#[derive(Clone)]
pub(crate) struct Audience {
    address: String,
    tag: String,
}

impl Audience {
    pub(crate) fn new(client: &Client, address: &str, tag: &str) -> Self {
        let cut = |text: &str| text[..text.floor_char_boundary(AUDIENCE_BYTES_MAX)].to_owned();
        Self {
            address: if address.is_empty() {
                client.address().to_string()
            } else {
                cut(address)
            },
            tag: cut(tag),
        }
    }

    fn describe(&self) -> String {
        if self.tag.is_empty() {
            self.address.clone()
        } else {
            format!("{}, with the tag {}", self.address, self.tag)
        }
    }

    /// Returns the variant for this client. One that asks for a tag does not get the main one instead.
    fn select<'a>(
        &'a self,
        view: &View,
        name: &ConfigName,
        wanted: Variant<'a>,
    ) -> Option<(Config, Variant<'a>)> {
        let read = |variant| Some((Config::read(view, name, variant)?, variant));
        let beta = read(Variant::Beta).filter(|(beta, _)| {
            let mut addresses = beta.header.attributes.beta_ips.split(',');
            addresses.any(|address| address.trim() == self.address)
        });
        let has_tag = wanted == Variant::Main && !self.tag.is_empty();
        beta.or_else(|| {
            if has_tag {
                read(Variant::Tag(&self.tag))
            } else {
                None
            }
        })
        .or_else(|| read(wanted))
    }
}

pub(crate) async fn get<'a>(
    call: &Call<'_>,
    name: &ConfigName,
    audience: &'a Audience,
    tag: &'a str,
) -> Result<(Config, Variant<'a>)> {
    call.require_config(name.path(), Access::Read)?;
    let found = audience.select(&call.client.view().await?, name, Variant::of_tag(tag)?);
    let found = found.ok_or_else(|| Kind::NotFound.because("config data not exist"))?;
    limits::reserve_response(found.0.content.len(), ResponseKind::Other)?;
    Ok(found)
}

/// A new content.
pub(crate) struct Publication<'a> {
    pub(crate) content: &'a str,
    pub(crate) attributes: Attributes,
    pub(crate) tag: &'a str,
    /// Unless it is empty or the config is absent, the config must have this MD5.
    pub(crate) expected_md5: &'a str,
}

pub(crate) async fn publish(
    call: &Call<'_>,
    name: &ConfigName,
    new: Publication<'_>,
) -> Result<()> {
    let Publication {
        content,
        mut attributes,
        tag,
        expected_md5,
    } = new;
    call.require_config(name.path(), Access::Write)?;
    ensure!(
        !content.trim().is_empty(),
        Missing,
        "content is blank; remove the config instead"
    );
    attributes.kind = known_type(&attributes.kind).to_owned();
    for (field, text) in [
        ("encryptedDataKey", &attributes.encrypted_data_key),
        ("betaIps", &attributes.beta_ips),
    ] {
        if !text.is_empty() {
            names::word(field, text, "+/=_-.:,%[] ", ATTRIBUTE_BYTES_MAX)?;
        }
    }
    for (field, text) in &attributes.descriptions {
        ensure!(
            text.len() <= ATTRIBUTE_BYTES_MAX,
            Invalid,
            "{field} must have at most {ATTRIBUTE_BYTES_MAX} bytes"
        );
    }
    let key = name.key(if attributes.beta_ips.is_empty() {
        Variant::of_tag(tag)?
    } else {
        Variant::Beta
    });
    let decide = |stored: Option<&StoredValue>| {
        let old = stored.map(|stored| Config::decode(&stored.value, 0));
        let mut attributes = attributes.clone();
        if let Some(old) = &old {
            ensure!(
                expected_md5.is_empty() || expected_md5 == old.header.md5,
                Conflict,
                "casMd5 is not the MD5 of {}; read it again",
                name.path()
            );
            for (field, text) in old.header.attributes.descriptions.clone() {
                attributes.descriptions.entry(field).or_insert(text);
            }
        }
        attributes.descriptions.retain(|_, text| !text.is_empty());
        if old.is_some_and(|old| old.content == content && old.header.attributes == attributes) {
            return Ok(Update::Nothing);
        }
        Ok(Update::Put(Config::encode(content.as_bytes(), attributes)))
    };
    versions::write(call, &key, &decide).await
}

/// Removes one variant. As in Nacos, a beta or a tag outlives its config.
pub(crate) async fn remove(call: &Call<'_>, name: &ConfigName, variant: Variant<'_>) -> Result<()> {
    call.require_config(name.path(), Access::Write)?;
    versions::write(call, &name.key(variant), &|_| Ok(Update::Delete)).await
}

/// Starts the listeners of one request.
///
/// A client sends all its listeners together, and Spring listens to names that nobody has created. A name that is denied
/// or invalid must therefore not fail the request, unless the request has no other name.
pub(crate) struct ListenerBatch<'a> {
    call: &'a Call<'a>,
    view: View,
    audience: Audience,
    has_readable_name: bool,
    first_error: Option<Error>,
}

impl<'a> ListenerBatch<'a> {
    pub(crate) async fn new(call: &'a Call<'a>, audience: Audience) -> Result<Self> {
        Ok(Self {
            call,
            view: call.client.view().await?,
            audience,
            has_readable_name: false,
            first_error: None,
        })
    }

    /// Returns a listener that starts at the current content, and whether that content differs from the client's `md5`.
    /// Returns `None` for an invalid name, because such a config can never exist.
    ///
    /// The listener of a denied name reveals nothing until the client has the right, and then reports one change.
    pub(crate) fn add(&mut self, name: Result<ConfigName>, md5: &str) -> Option<(Listener, bool)> {
        let name = match name {
            Ok(name) => name,
            Err(error) => {
                self.first_error.get_or_insert(error);
                return None;
            }
        };
        let permission = self.call.require_config(name.path(), Access::Read);
        let mut listener = Listener {
            name,
            audience: self.audience.clone(),
            token: self.call.token.to_owned(),
            md5: String::new(),
            revision: None,
        };
        if let Err(error) = permission {
            self.first_error.get_or_insert(error);
            return Some((listener, false));
        }
        self.has_readable_name = true;
        listener.advance(&self.view);
        let is_changed = listener.md5 != md5;
        Some((listener, is_changed))
    }

    /// Fails if the request has names, and all are denied or invalid.
    pub(crate) fn finish(self) -> Result<()> {
        match self.first_error {
            Some(error) if self.has_readable_name => self.call.report_skipped_listener(&error),
            Some(error) => return Err(error),
            None => {}
        }
        Ok(())
    }
}

/// Follows the variant that one client gets.
pub(crate) struct Listener {
    name: ConfigName,
    audience: Audience,
    token: String,
    /// Empty while the config is absent.
    md5: String,
    /// The client may have read a content that has been replaced by the former one, so the MD5 is not enough.
    /// `None` until the client has had the right to read the config.
    revision: Option<i64>,
}

impl Listener {
    /// Returns whether there was a change.
    fn advance(&mut self, view: &View) -> bool {
        let found = self.audience.select(view, &self.name, Variant::Main);
        let (md5, revision) = found
            .map(|(config, _)| (config.header.md5, config.revision))
            .unwrap_or_default();
        let has_changed = md5 != self.md5 || Some(revision) != self.revision;
        self.md5 = md5;
        self.revision = Some(revision);
        has_changed
    }

    /// Waits for the next change that the client may know of.
    pub(crate) async fn changed(&mut self, client: &Client) {
        let store = client.store();
        let waiter = store
            .catalog
            .waiter(Topic::Key(self.name.key(Variant::Main)));
        loop {
            let view = Box::pin(client.view()).await;
            let is_allowed = client
                .grant(&self.token)
                .is_ok_and(|grant| grant.may_read_config(&store.region, self.name.path()));
            let outcome = match view {
                Ok(view) if is_allowed => Some(self.advance(&view)),
                Ok(_) | Err(_) => None,
            };
            match outcome {
                Some(true) => return,
                Some(false) => {
                    let listeners = &client.gateway.listeners;
                    let _entry =
                        listeners.add(&self.name, client.address(), self.audience.describe());
                    waiter.changed().await;
                }
                None => tokio::time::sleep(RECHECK_INTERVAL).await,
            }
        }
    }
}
