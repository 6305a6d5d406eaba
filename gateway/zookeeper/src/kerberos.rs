//! The messages of a Kerberos login: tickets (RFC 4120) in GSS-API tokens (RFC 4121). A gateway needs only its keytab
//! to check a ticket, and never contacts the KDC.

use std::collections::{HashSet, VecDeque};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::{Buf, Bytes};
use meridian_runtime::{unix_secs, unix_time};
use parking_lot::Mutex;
use picky_krb::crypto::CipherSuite;
use x509_parser::{
    asn1_rs::{Any, FromDer},
    time::ASN1Time,
};

use crate::jute::decode;

/// The first byte of a client's first token.
pub(crate) const INITIAL_TOKEN: u8 = 0x60;

/// The object identifier of Kerberos 5, with its DER header.
const MECHANISM: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x12\x01\x02\x02";

const CLOCK_SKEW_SECONDS: i64 = 300;
const REPLAYS_MAX: usize = 1 << 17;

/// The server's offer and the client's choice: no security layer, and therefore no buffer.
const NO_SECURITY_LAYER: [u8; 4] = [1, 0, 0, 0];

// Key usages.
const TICKET: i32 = 2;
const AUTHENTICATOR: i32 = 11;
const AP_REPLY: i32 = 12;
const SERVER_SEAL: i32 = 22;
const CLIENT_SEAL: i32 = 24;

// Flags of a request, and of a ticket.
const MUTUAL: u32 = 1 << 29;
const INVALID: u32 = 1 << 24;
const TRANSIT_CHECKED: u32 = 1 << 19;
const ANONYMOUS: u32 = 1 << 15;

// DER tags.
const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const TIME: u8 = 0x18;
const TEXT: u8 = 0x1b;
const SEQUENCE: u8 = 0x30;
const APPLICATION: u8 = 0x60;
const FIELD: u8 = 0xa0;

/// Input that starts with a DER element.
#[derive(Clone, Copy)]
struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    fn content(self) -> Option<&'a [u8]> {
        Some(Any::from_der(self.0).ok()?.1.data)
    }

    fn items(self) -> impl Iterator<Item = Self> {
        let next = |item: &Self| Some(Self(Any::from_der(item.0).ok()?.0));
        std::iter::successors(self.content().map(Self), next).take_while(|item| !item.0.is_empty())
    }

    fn inside(self, tag: u8) -> Option<Self> {
        if self.0.first() != Some(&tag) {
            return None;
        }
        self.content().map(Self)
    }

    fn field(self, number: u8) -> Option<Self> {
        self.items().find_map(|item| item.inside(FIELD + number))
    }

    fn bytes(self, field: u8) -> Option<&'a [u8]> {
        self.field(field)?.content()
    }

    /// Returns the low 32 bits of an integer, or the bits of a set of flags.
    fn number(self, field: u8) -> Option<u32> {
        Some((self.bytes(field)?.iter()).fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    fn flags(self, field: u8) -> Option<u32> {
        Some(u32::from_be_bytes(
            *self.bytes(field)?.get(1..)?.first_chunk()?,
        ))
    }

    fn time(self, field: u8) -> Option<i64> {
        Some(ASN1Time::from_der(self.field(field)?.0).ok()?.1.timestamp())
    }

    /// Returns the principal whose realm is in `field`, and whose name is in the next one.
    fn principal(self, field: u8) -> Option<Principal> {
        let text = |bytes: &[u8]| {
            String::from_utf8(bytes.into())
                .ok()
                .filter(|text| !text.contains(['/', '@']))
        };
        let names = self.field(field + 1)?.field(1)?.items();
        Some(Principal {
            realm: text(self.bytes(field)?)?,
            names: names
                .map(|name| text(name.content()?))
                .collect::<Option<_>>()?,
        })
    }
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = (content.len() as u32).to_be_bytes();
    let digits = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    match content.len() {
        short @ ..128 => [&[tag, short as u8], content].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8], digits, content].concat(),
    }
}

fn integer(number: u32) -> Vec<u8> {
    let zeros = (u64::from(number).leading_zeros() as usize - 1) / 8;
    der(INTEGER, &u64::from(number).to_be_bytes()[zeros..])
}

fn fields(fields: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let encoded = fields
        .iter()
        .flat_map(|(number, value)| der(FIELD + number, value));
    der(SEQUENCE, &encoded.collect::<Vec<_>>())
}

/// Returns a token with the message of type `kind`. `id` is 1 for a request and 2 for a reply.
fn token(id: u8, kind: u8, rest: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let message = fields(&[&[(0, integer(5)), (1, integer(kind.into()))], rest].concat());
    der(
        INITIAL_TOKEN,
        &[MECHANISM, &[id, 0], &der(APPLICATION + kind, &message)].concat(),
    )
}

#[derive(PartialEq, Eq)]
struct Principal {
    realm: String,
    names: Vec<String>,
}

/// An AES key.
pub(crate) struct Key {
    suite: CipherSuite,
    bytes: Vec<u8>,
}

impl Key {
    fn new(kind: u32, bytes: &[u8]) -> Option<Self> {
        let suite = match (kind, bytes.len()) {
            (17, 16) => CipherSuite::Aes128CtsHmacSha196,
            (18, 32) => CipherSuite::Aes256CtsHmacSha196,
            _ => return None,
        };
        Some(Self {
            suite,
            bytes: bytes.into(),
        })
    }

    fn decode(key: Der<'_>) -> Option<Self> {
        Self::new(key.number(0)?, key.bytes(1)?)
    }

    fn decrypt(&self, usage: i32, encrypted: Der<'_>) -> Option<Vec<u8>> {
        self.suite
            .cipher()
            .decrypt(&self.bytes, usage, encrypted.bytes(2)?)
            .ok()
    }

    fn encrypt(&self, usage: i32, message: &[u8]) -> Option<Vec<u8>> {
        let encrypted = self
            .suite
            .cipher()
            .encrypt(&self.bytes, usage, message)
            .ok()?;
        Some(fields(&[
            (0, integer((&self.suite).into())),
            (2, der(OCTETS, &encrypted)),
        ]))
    }

    /// Returns a Wrap token that is signed, but not encrypted.
    fn sign(&self, usage: i32, sequence: u64, payload: &[u8]) -> Option<Vec<u8>> {
        let is_server = u8::from(usage == SERVER_SEAL);
        let mut header = [[5, 4, is_server, 0xff, 0, 0, 0, 0], sequence.to_be_bytes()].concat();
        let hasher = self.suite.cipher().checksum_type().hasher();
        let checksum = hasher
            .checksum(&self.bytes, usage, &[payload, &header].concat())
            .ok()?;
        header[5] = checksum.len() as u8;
        Some([&header, payload, &checksum].concat())
    }

    /// Returns whether a Wrap token has a valid signature, and allows a connection without a security layer.
    fn verify(&self, usage: i32, token: &[u8]) -> Option<()> {
        let (header, body) = token.split_first_chunk::<16>()?;
        let mut body = body.to_vec();
        body.rotate_left(usize::from((&header[6..]).get_u16()).checked_rem(token.len() - 16)?);
        let payload = &body[..body.len().checked_sub(header[5].into())?];
        let expected = self.sign(usage, (&header[8..]).get_u64(), payload)?;
        verify_slices_are_equal(&expected[16..], &body).ok()?;
        (payload.first()? & NO_SECURITY_LAYER[0] != 0).then_some(())
    }

    /// Returns a client's last token.
    pub(crate) fn answer_offer(&self, offer: &[u8]) -> Option<Vec<u8>> {
        self.verify(SERVER_SEAL, offer)?;
        self.sign(CLIENT_SEAL, 0, &NO_SECURITY_LAYER)
    }
}

/// The usable keys of a keytab file.
pub(crate) struct Keytab(Vec<(Principal, Key)>);

impl Keytab {
    /// Returns `None` if the file is malformed or has no usable key.
    pub(crate) fn parse(mut file: Bytes) -> Option<Self> {
        file.try_get_u16()
            .ok()
            .filter(|version| *version == 0x0502)?;
        let short = |input: &mut Bytes| {
            input
                .try_get_u16()
                .ok()
                .and_then(|length| take(input, length.into()))
        };
        let text = |input: &mut Bytes| String::from_utf8(short(input)?.into()).ok();
        let mut keys = Vec::new();
        // A negative length marks a deleted entry.
        while let Ok(length) = file.try_get_i32()
            && length != 0
        {
            let entry = &mut take(&mut file, length.unsigned_abs() as usize)?;
            if length > 0 {
                let count = entry.try_get_u16().ok()?;
                let realm = text(entry)?;
                let names = (0..count).map(|_| text(entry)).collect::<Option<_>>()?;
                // The type of the name, a time and the key's version.
                take(entry, 9)?;
                let key = Key::new(entry.try_get_u16().ok()?.into(), &short(entry)?);
                keys.extend(key.map(|key| (Principal { realm, names }, key)));
            }
        }
        (!keys.is_empty()).then_some(Self(keys))
    }
}

fn take(input: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= input.len()).then(|| input.split_to(length))
}

/// The first bytes of the latest accepted authenticators, so that nobody can repeat a login that they have recorded.
#[derive(Default)]
pub(crate) struct ReplayCache {
    seen: HashSet<[u8; 16]>,
    order: VecDeque<[u8; 16]>,
}

impl ReplayCache {
    fn insert(&mut self, id: [u8; 16]) -> bool {
        let is_new = self.seen.insert(id);
        if is_new {
            self.order.push_back(id);
        }
        if self.order.len() > REPLAYS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.seen.remove(&oldest);
        }
        is_new
    }
}

/// The server's side of a login whose ticket is valid.
pub(crate) struct Acceptor {
    client: Principal,
    is_own_realm: bool,
    key: Key,
    /// The offer of security layers, until it is sent.
    offer: Option<Vec<u8>>,
}

impl Acceptor {
    /// Checks a client's first token. Returns the reply too.
    pub(crate) fn new(
        keytab: &Keytab,
        replays: &Mutex<ReplayCache>,
        token: &[u8],
    ) -> Result<(Self, Vec<u8>), &'static str> {
        let mut reason = "the Kerberos token is malformed";
        Self::accept(keytab, replays, token, &mut reason).ok_or(reason)
    }

    /// Sets `reason` before each group of checks.
    fn accept(
        keytab: &Keytab,
        replays: &Mutex<ReplayCache>,
        first: &[u8],
        reason: &mut &'static str,
    ) -> Option<(Self, Vec<u8>)> {
        let request = Der(first)
            .content()?
            .strip_prefix(MECHANISM)?
            .strip_prefix(&[1, 0])?;
        let request = Der(request).inside(APPLICATION + 14)?;
        let ticket = request.field(3)?.inside(APPLICATION + 1)?;
        let service = ticket.principal(1)?;
        let sealed_ticket = ticket.field(3)?;
        let sealed_proof = request.field(4)?;

        *reason = "the keytab has no aes256-cts-hmac-sha1-96 or aes128-cts-hmac-sha1-96 key for the ticket's service and key version";
        let mut keys = keytab.0.iter().filter(|(owner, _)| *owner == service);
        let ticket = keys.find_map(|(_, key)| key.decrypt(TICKET, sealed_ticket))?;
        let ticket = Der(&ticket).inside(APPLICATION + 3)?;

        *reason = "the ticket has expired, is not valid yet, is anonymous, or has passed through unchecked realms";
        let now = unix_secs() as i64;
        let flags = ticket.flags(0)?;
        let validity = ticket.time(6).or(ticket.time(5))? - CLOCK_SKEW_SECONDS
            ..=ticket.time(7)? + CLOCK_SKEW_SECONDS;
        let is_checked = flags & TRANSIT_CHECKED != 0 || ticket.field(4)?.bytes(1)?.is_empty();
        if !(validity.contains(&now) && is_checked && flags & (INVALID | ANONYMOUS) == 0) {
            return None;
        }

        *reason = "the authenticator does not match the ticket, or its keys are not of an aes-cts-hmac-sha1-96 type";
        let session_key = Key::decode(ticket.field(1)?)?;
        let proof = session_key.decrypt(AUTHENTICATOR, sealed_proof)?;
        let proof = Der(&proof).inside(APPLICATION + 2)?;
        let client = ticket
            .principal(2)
            .filter(|client| Some(client) == proof.principal(1).as_ref())?;
        let key = Key::decode(proof.field(6).or(ticket.field(1))?)?;

        *reason = "the client's clock is more than 5 minutes off, or the token was used before";
        let is_recent = (proof.time(5)? - now).abs() <= CLOCK_SKEW_SECONDS;
        if !(is_recent
            && replays
                .lock()
                .insert(*sealed_proof.bytes(2)?.first_chunk()?))
        {
            return None;
        }

        let sequence = proof.number(7).unwrap_or(0);
        let mut offer = key.sign(SERVER_SEAL, sequence.into(), &NO_SECURITY_LAYER);
        let reply = if request.flags(2)? & MUTUAL == 0 {
            offer.take()?
        } else {
            let echo = [
                (0, der(TIME, proof.bytes(5)?)),
                (1, integer(proof.number(4)?)),
                (3, integer(sequence)),
            ];
            let sealed = session_key.encrypt(AP_REPLY, &der(APPLICATION + 27, &fields(&echo)))?;
            token(2, 15, &[(2, sealed)])
        };
        let is_own_realm = client.realm == service.realm;
        Some((
            Self {
                client,
                is_own_realm,
                key,
                offer,
            },
            reply,
        ))
    }

    /// Returns the reply to a later token, or `None` if it completes the login.
    pub(crate) fn step(&mut self, token: &[u8]) -> Result<Option<Vec<u8>>, &'static str> {
        if self.offer.is_none() {
            let problem =
                "the client's last token has a wrong signature, or requires a security layer";
            self.key.verify(CLIENT_SEAL, token).ok_or(problem)?;
        }
        Ok(self.offer.take())
    }

    /// Returns the client's id in ACLs. A principal of another realm keeps its full name, so that it cannot
    /// act as its local namesake.
    pub(crate) fn id(&self, remove_host: bool, remove_realm: bool) -> String {
        let Principal { realm, names } = &self.client;
        let name = match &names[..] {
            [name, _] if remove_host && self.is_own_realm => name.clone(),
            _ => names.join("/"),
        };
        if remove_realm && self.is_own_realm {
            name
        } else {
            format!("{name}@{realm}")
        }
    }
}

/// Returns the session key and a client's first token, for the newest service ticket in a credential cache.
pub(crate) fn initiate(mut cache: Bytes) -> Option<(Key, Vec<u8>)> {
    let input = &mut cache;
    let buffer = |input: &mut Bytes| decode::<Bytes>(input).ok();
    // Returns the realm, then the components of the name.
    let principal = |input: &mut Bytes| -> Option<Vec<Bytes>> {
        let (_kind, count): (i32, i32) = decode(input).ok()?;
        (0..=count.max(1)).map(|_| buffer(input)).collect()
    };
    let version = input.try_get_u16().ok()?;
    let header_bytes = input.try_get_u16().ok()?;
    if version != 0x0504 {
        return None;
    }
    take(input, header_bytes.into())?;
    principal(input)?;
    let mut newest = None;
    while !input.is_empty() {
        let client = principal(input)?;
        let service = principal(input)?;
        let key = Key::new(input.try_get_u16().ok()?.into(), &buffer(input)?);
        // Times and flags, then the lists of addresses and of authorization data.
        take(input, 21)?;
        for _ in 0..2 {
            for _ in 0..input.try_get_u32().ok()? {
                take(input, 2).and_then(|_| buffer(input))?;
            }
        }
        let (ticket, _second): (Bytes, Bytes) = decode(input).ok()?;
        if let Some(key) = key
            && service[1] != "krbtgt"
        {
            newest = Some((client, key, ticket));
        }
    }
    let (client, key, ticket) = newest?;
    let names: Vec<_> = client[1..]
        .iter()
        .flat_map(|name| der(TEXT, name))
        .collect();
    // No channel bindings, and the flag for signed tokens.
    let gss_flags = [&16u32.to_le_bytes()[..], &[0; 16], &32u32.to_le_bytes()].concat();
    let now = unix_time();
    let time = ASN1Time::from_timestamp(now.as_secs() as i64)
        .ok()?
        .to_datetime();
    let time = format!(
        "{}{:02}{:02}{:02}{:02}{:02}Z",
        time.year(),
        time.month() as u8,
        time.day(),
        time.hour(),
        time.minute(),
        time.second()
    );
    let proof = fields(&[
        (0, integer(5)),
        (1, der(TEXT, &client[0])),
        (2, fields(&[(0, integer(1)), (1, der(SEQUENCE, &names))])),
        (
            3,
            fields(&[(0, integer(0x8003)), (1, der(OCTETS, &gss_flags))]),
        ),
        (4, integer(now.subsec_micros())),
        (5, der(TIME, time.as_bytes())),
        (7, integer(0)),
    ]);
    let proof = key.encrypt(AUTHENTICATOR, &der(APPLICATION + 2, &proof))?;
    let no_options = der(0x03, &[0; 5]);
    Some((
        key,
        token(1, 14, &[(2, no_options), (3, ticket.into()), (4, proof)]),
    ))
}

/// Reads every kind of file and token, for `fuzz/`. The input also serves as the plaintext of a ticket and an authenticator.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let _ = Keytab::parse(Bytes::copy_from_slice(input));
    let _ = initiate(Bytes::copy_from_slice(input));
    let key = Key::new(17, &[1; 16]).expect("the length is that of the type");
    assert!(
        key.verify(CLIENT_SEAL, input).is_none(),
        "a token needs no key"
    );
    let seal = |usage, field| key.encrypt(usage, Der(input).field(field)?.0);
    let sealed = seal(TICKET, 0)
        .zip(seal(AUTHENTICATOR, 1))
        .map(|(ticket, proof)| {
            let ticket = fields(&[
                (1, der(TEXT, b"R")),
                (2, fields(&[(1, der(SEQUENCE, &[]))])),
                (3, ticket),
            ]);
            token(
                1,
                14,
                &[
                    (2, der(0x03, &[0; 5])),
                    (3, der(APPLICATION + 1, &ticket)),
                    (4, proof),
                ],
            )
        });
    let service = Principal {
        realm: "R".to_owned(),
        names: Vec::new(),
    };
    let keytab = Keytab(vec![(service, key)]);
    let _ = Acceptor::new(
        &keytab,
        &Mutex::default(),
        sealed.as_deref().unwrap_or(input),
    );
}

#[cfg(test)]
mod tests;
