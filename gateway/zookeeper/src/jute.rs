//! Jute, ZooKeeper's serialization format: big-endian fields in a fixed order, without tags.

use bytes::{Buf, Bytes};

/// The input ended early or contains an impossible value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed ZooKeeper message")]
pub struct Malformed;

/// A value with a jute encoding.
pub trait Encode {
    /// Appends the encoding to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Returns the encoding.
    fn to_bytes(&self) -> Bytes {
        let mut out = Vec::with_capacity(128);
        self.encode(&mut out);
        out.into()
    }
}

/// A value that can be read from its jute encoding.
pub trait Decode: Sized {
    /// Removes one value from the front of `input`.
    fn decode(input: &mut Bytes) -> Result<Self, Malformed>;
}

/// Calls [`Decode::decode`] for an inferred type.
pub fn decode<T: Decode>(input: &mut Bytes) -> Result<T, Malformed> {
    T::decode(input)
}

/// Appends `message` with its length prefix.
pub fn encode_frame(message: impl Encode, out: &mut Vec<u8>) {
    let start = out.len();
    (0, message).encode(out);
    let length = (out.len() - start - 4) as i32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Bytes that are already encoded.
pub struct Raw<'a>(pub &'a [u8]);

/// Implements both traits for a type.
macro_rules! codec {
    ($type:ty, |$value:ident, $out:ident| $encode:expr, |$input:ident| $decode:expr) => {
        impl $crate::jute::Encode for $type {
            fn encode(&self, $out: &mut Vec<u8>) {
                let $value = self;
                $encode
            }
        }

        impl $crate::jute::Decode for $type {
            fn decode($input: &mut bytes::Bytes) -> Result<Self, $crate::jute::Malformed> {
                $decode
            }
        }
    };
}

/// Defines structs that are encoded as their fields, in order.
macro_rules! records {
    ($($(#[$meta:meta])* $vis:vis struct $name:ident { $($(#[$doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis struct $name { $($(#[$doc])* $vis $field: $type,)* }

        $crate::jute::codec!(
            $name,
            |record, out| { $($crate::jute::Encode::encode(&record.$field, out);)* },
            |input| Ok(Self { $($field: $crate::jute::decode(input)?,)* })
        );
    )*};
}

/// Defines an enum that is encoded as a numeric tag followed by the variant's fields.
macro_rules! tagged {
    ($(#[$meta:meta])* $vis:vis enum $name:ident {
        $($(#[$doc:meta])* $variant:ident $({ $($field:ident: $type:ty),* })? = $tag:literal,)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis enum $name { $($(#[$doc])* $variant $({ $($field: $type),* })?,)* }

        impl $name {
            /// Returns the number that identifies the variant.
            $vis fn tag(&self) -> i32 {
                match self { $(Self::$variant { .. } => $tag,)* }
            }

            /// Returns the name of the variant with this tag.
            #[allow(dead_code, reason = "only requests appear in metrics")]
            pub(crate) fn name_of(tag: i32) -> &'static str {
                match tag { $($tag => stringify!($variant),)* _ => "unknown" }
            }

            fn encode_fields(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $({ $($field),* })? => { $($($crate::jute::Encode::encode($field, out);)*)? })*
                }
            }

            /// Decodes the variant with this tag. Returns `None` if there is no such variant.
            $vis fn decode_fields(tag: i32, input: &mut bytes::Bytes) -> Result<Option<Self>, $crate::jute::Malformed> {
                Ok(match tag {
                    $($tag => Some(Self::$variant $({ $($field: $crate::jute::decode(input)?),* })?),)*
                    _ => None,
                })
            }
        }

        $crate::jute::codec!(
            $name,
            |value, out| {
                $crate::jute::Encode::encode(&value.tag(), out);
                value.encode_fields(out)
            },
            |input| Self::decode_fields($crate::jute::decode(input)?, input)?.ok_or($crate::jute::Malformed)
        );
    };
}

pub(crate) use {codec, records, tagged};

codec!(
    i32,
    |n, out| out.extend_from_slice(&n.to_be_bytes()),
    |input| input.try_get_i32().or(Err(Malformed))
);
codec!(
    i64,
    |n, out| out.extend_from_slice(&n.to_be_bytes()),
    |input| input.try_get_i64().or(Err(Malformed))
);
codec!(bool, |flag, out| out.push(u8::from(*flag)), |input| Ok(
    input.try_get_u8().or(Err(Malformed))? != 0
));

// A buffer that may be null. ZooKeeper distinguishes null from empty node data.
codec!(
    Option<Bytes>,
    |buffer, out| match buffer {
        Some(bytes) => bytes.encode(out),
        None => (-1).encode(out),
    },
    |input| match i32::decode(input)? {
        -1 => Ok(None),
        length @ 0.. if length as usize <= input.len() => Ok(Some(input.split_to(length as usize))),
        _ => Err(Malformed),
    }
);
codec!(
    Bytes,
    |bytes, out| (bytes.len() as i32, Raw(bytes)).encode(out),
    |input| Ok(Option::<Bytes>::decode(input)?.unwrap_or_default())
);
// Like Java, this replaces invalid UTF-8.
codec!(String, |text, out| text.as_str().encode(out), |input| Ok(
    String::from_utf8_lossy(&Bytes::decode(input)?).into_owned()
));

impl Encode for str {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as i32, Raw(self.as_bytes())).encode(out);
    }
}

impl Encode for Raw<'_> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.0);
    }
}

impl<T: Encode + ?Sized> Encode for &T {
    fn encode(&self, out: &mut Vec<u8>) {
        T::encode(self, out);
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as i32).encode(out);
        self.iter().for_each(|item| item.encode(out));
    }
}

impl<T: Decode> Decode for Vec<T> {
    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        // Collecting results reserves nothing in advance, so a forged element count costs no memory.
        (0..i32::decode(input)?).map(|_| decode(input)).collect()
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
}

impl<A: Decode, B: Decode> Decode for (A, B) {
    fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok((decode(input)?, decode(input)?))
    }
}
