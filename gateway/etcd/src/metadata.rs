//! Parses request metadata and builds response metadata.

use std::{sync::LazyLock, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};
use meridian_engine::{Epoch, Level};
use meridian_etcd_api::EtcdError;
use meridian_home::{
    Durability,
    durability::{
        DURABILITY, {self},
    },
};
use meridian_keyspace::Revision;
use tokio::time::Instant;
use tonic::{Code, metadata::MetadataMap};

use crate::failure::{Failure, is_hop_by_hop};

const MIN_REVISION: &str = "meridian-min-revision";
const MAX_STALENESS: &str = "meridian-max-staleness";
const SERVED_BY: HeaderName = HeaderName::from_static("meridian-served-by");
pub(crate) const EPOCH: HeaderName = HeaderName::from_static(meridian_home::EPOCH);
const STALENESS_MS: HeaderName = HeaderName::from_static("meridian-staleness-ms");

/// The options that a client sets in a call's metadata.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CallOptions {
    pub(crate) deadline: Option<Instant>,
    /// Fail while the home has no leader.
    pub(crate) require_leader: bool,
    /// Request messages may be compressed.
    pub(crate) gzip: bool,
    pub(crate) min_revision: Option<(Option<Epoch>, Revision)>,
    max_staleness: Option<Duration>,
    pub(crate) durability: Durability,
}

impl CallOptions {
    /// Parses the metadata. An invalid value is an error; it is never ignored.
    pub(crate) fn parse(headers: &HeaderMap) -> Result<Self, Failure> {
        let mut options = Self::default();
        for (name, value) in headers {
            let text = || String::from_utf8_lossy(value.as_bytes());
            let invalid = |expected: &str| {
                let text = format!("meridian: metadata {name}: {:?} is not {expected}", text());
                Failure::new(Code::InvalidArgument, text)
            };
            match name.as_str() {
                "grpc-timeout" => options.deadline = Some(parse_timeout(&text())?),
                "grpc-encoding" => options.gzip = is_gzip(&text())?,
                "hasleader" if value == "true" => options.require_leader = true,
                "client-api-version" if std::str::from_utf8(value.as_bytes()).is_err() => {
                    return Err(EtcdError::INVALID_CLIENT_API_VERSION.into());
                }
                MIN_REVISION => {
                    let expected = "a revision, such as 1042, or EPOCH:REVISION, such as 3:1042";
                    let position = parse_position(&text()).ok_or_else(|| invalid(expected))?;
                    options.min_revision = Some(position);
                }
                MAX_STALENESS => {
                    let age = humantime::parse_duration(&text())
                        .map_err(|_| invalid("a duration, such as 500ms or 2s"))?;
                    options.max_staleness = Some(age);
                }
                DURABILITY => {
                    let requested = durability::parse(value.as_bytes())
                        .ok_or_else(|| invalid("home or standby"))?;
                    // Of several values, the strongest applies.
                    if requested == Durability::Standby {
                        options.durability = requested;
                    }
                }
                _ => {}
            }
        }
        Ok(options)
    }

    /// Returns the level of a read and the lowest revision that it may see. `floor` is the highest
    /// revision that the connection has seen.
    ///
    /// Metadata overrides the request's `serializable` flag. If a client sets both a minimum revision and a maximum
    /// staleness, both apply.
    pub(crate) fn read_level(&self, serializable: bool, floor: Revision) -> (Level, Revision) {
        let level = match (self.min_revision, self.max_staleness) {
            (None, None) if serializable => Level::Serializable,
            (None, None) => Level::Linearizable,
            (Some((_, revision)), None) => Level::Session(revision),
            (_, Some(age)) => Level::Bounded(age),
        };
        (level, floor.max(self.required_revision()))
    }

    /// Returns the client's minimum revision, or zero.
    pub(crate) fn required_revision(&self) -> Revision {
        self.min_revision
            .map_or(Revision::ZERO, |(_, revision)| revision)
    }
}

fn parse_position(text: &str) -> Option<(Option<Epoch>, Revision)> {
    let (epoch, revision) = match text.split_once(':') {
        Some((epoch, revision)) => (Some(Epoch::new(epoch.parse().ok()?)), revision),
        None => (None, text),
    };
    let revision = revision.parse().ok().filter(|number| *number >= 0)?;
    Some((epoch, Revision::new(revision)))
}

fn is_gzip(encoding: &str) -> Result<bool, Failure> {
    if !matches!(encoding, "" | "identity" | "gzip") {
        let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
        return Err(Failure::new(Code::Unimplemented, text));
    }
    Ok(encoding == "gzip")
}

/// Parses a `grpc-timeout` (up to eight digits and a unit) into a deadline.
pub(crate) fn parse_timeout(text: &str) -> Result<Instant, Failure> {
    let error = |reason| Failure::new(Code::Internal, format!("malformed grpc-timeout: {reason}"));
    let invalid = |problem| Err(error(format!("transport: timeout {problem}: {text:?}")));
    let unit = match text.as_bytes() {
        [] | [_] => return invalid("string is too short"),
        _ if text.len() > 9 => return invalid("string is too long"),
        [.., b'H'] => Duration::from_secs(3600),
        [.., b'M'] => Duration::from_secs(60),
        [.., b'S'] => Duration::from_secs(1),
        [.., b'm'] => Duration::from_millis(1),
        [.., b'u'] => Duration::from_micros(1),
        [.., b'n'] => Duration::from_nanos(1),
        _ => return invalid("unit is not recognized"),
    };
    let digits = &text[..text.len() - 1];
    let not_a_number = |_| format!("strconv.ParseInt: parsing {digits:?}: invalid syntax");
    let count: u32 = digits.parse().map_err(not_a_number).map_err(error)?;
    Ok(Instant::now() + unit * count)
}

/// Returns the client's metadata that is passed on to the home.
pub(crate) fn to_home(headers: &HeaderMap) -> MetadataMap {
    let forwarded = headers
        .iter()
        .filter(|(name, _)| !is_hop_by_hop(name) && !name.as_str().starts_with("meridian-"));
    MetadataMap::from_headers(forwarded.map(|(k, v)| (k.clone(), v.clone())).collect())
}

/// Where a response came from.
#[derive(Debug)]
pub(crate) enum ServedBy {
    /// This gateway, with the replica's staleness if it is known, and the epoch of the response's revision or zero.
    Local(Option<Duration>, Epoch),
    /// The home, with its response metadata.
    Home(HeaderMap),
}

impl ServedBy {
    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::Local(..))
    }

    pub(crate) fn into_headers(self) -> HeaderMap {
        match self {
            Self::Local(staleness, epoch) => {
                let mut headers = HeaderMap::with_capacity(3);
                headers.insert(SERVED_BY, HeaderValue::from_static("local"));
                if let Some(age) = staleness {
                    headers.insert(STALENESS_MS, staleness_ms(age));
                }
                if epoch > Epoch::ZERO {
                    headers.insert(EPOCH, epoch.get().into());
                }
                headers
            }
            Self::Home(mut headers) => {
                headers.insert(SERVED_BY, HeaderValue::from_static("home"));
                headers
            }
        }
    }
}

/// Rounds up, so that the reported staleness is never too low.
fn staleness_ms(age: Duration) -> HeaderValue {
    fn value(ms: usize) -> HeaderValue {
        let mut value = HeaderValue::from(ms);
        // "Sensitive" keeps a value out of the HPACK table. Values of 8 and above rarely repeat, and
        // would evict useful entries.
        value.set_sensitive(ms >= 8);
        value
    }
    static CACHE: LazyLock<Vec<HeaderValue>> = LazyLock::new(|| (0..1024).map(value).collect());
    let ms = usize::try_from(age.as_nanos().div_ceil(1_000_000)).unwrap_or(usize::MAX);
    CACHE.get(ms).cloned().unwrap_or_else(|| value(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let parse = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        pairs.iter().map(parse).collect()
    }

    fn parse(pairs: &[(&str, &str)]) -> Result<CallOptions, Failure> {
        CallOptions::parse(&headers(pairs))
    }

    #[test]
    fn metadata_overrides_the_read_level() {
        let floor = Revision::new(5);
        let min = Revision::new(42);
        let level =
            |pairs: &[_], serializable| parse(pairs).unwrap().read_level(serializable, floor);
        let revision = (MIN_REVISION, "42");
        let staleness = (MAX_STALENESS, "1s 500ms");
        let bounded = Level::Bounded(Duration::from_millis(1500));
        assert_eq!(level(&[], false), (Level::Linearizable, floor));
        assert_eq!(level(&[], true), (Level::Serializable, floor));
        assert_eq!(level(&[revision], true), (Level::Session(min), min));
        assert_eq!(level(&[staleness], false), (bounded, floor));
        assert_eq!(level(&[revision, staleness], false), (bounded, min));
    }

    #[test]
    fn errors_name_the_invalid_metadata() {
        for (name, values) in [
            (MIN_REVISION, ["", "-1", "x", "9999999999999999999999"]),
            (MAX_STALENESS, ["", "5", "-1s", "soon"]),
            (DURABILITY, ["", "Standby", "sync", "home,standby"]),
        ] {
            for value in values {
                let failure = parse(&[(name, value)]).unwrap_err();
                assert_eq!(failure.code, Code::InvalidArgument);
                assert!(failure.message.contains(name), "{failure:?}");
            }
        }
    }

    #[test]
    fn standard_metadata_is_parsed_like_etcd() {
        let left = parse_timeout("90S").unwrap() - Instant::now();
        assert!((60..=90).contains(&left.as_secs()));
        assert!(parse_timeout("99999999H").is_ok());
        assert!(!parse(&[("hasleader", "false")]).unwrap().require_leader);
        for (name, value, code, text) in [
            ("grpc-timeout", "zz", Code::Internal, "unit is not"),
            ("grpc-timeout", "S", Code::Internal, "too short"),
            ("grpc-timeout", "123456789S", Code::Internal, "too long"),
            ("grpc-encoding", "lz", Code::Unimplemented, "not installed"),
        ] {
            let failure = parse(&[(name, value)]).unwrap_err();
            assert!(failure.code == code && failure.message.contains(text));
        }
        let mut headers = HeaderMap::new();
        let version = HeaderValue::from_bytes(b"3.\xff").unwrap();
        headers.insert("client-api-version", version);
        let failure = CallOptions::parse(&headers).unwrap_err();
        assert!(failure.is(EtcdError::INVALID_CLIENT_API_VERSION));
    }

    #[test]
    fn hop_by_hop_metadata_is_not_forwarded() {
        let user = meridian_home::certificate_user::KEY;
        let names = [
            "te",
            "content-type",
            "grpc-timeout",
            MIN_REVISION,
            user,
            "token",
        ];
        let forwarded = to_home(&headers(&names.map(|name| (name, "x"))));
        assert_eq!(forwarded.into_headers(), headers(&[("token", "x")]));
    }

    #[test]
    fn staleness_is_rounded_up() {
        for (micros, ms) in [(0, "0"), (1, "1"), (250_000, "250"), (5_000_000, "5000")] {
            assert_eq!(staleness_ms(Duration::from_micros(micros)), ms);
        }
    }
}
