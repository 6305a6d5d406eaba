//! Enough of HPACK (RFC 7541) to replace a literal `:authority` in place.

use http::uri::Authority;

/// The index of `:authority` in the static table.
const AUTHORITY: usize = 1;

/// The part of the Huffman code that URLs use: length in bits, first code, and the symbols of the
/// consecutive codes.
const CODES: [(u32, u32, &[u8]); 8] = [
    (5, 0x0, b"012aceiost"),
    (6, 0x14, b" %-./3456789=A_bdfghlmnpru"),
    (7, 0x5c, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, 0xf8, b"&*,;XZ"),
    (10, 0x3f8, b"!\"()?"),
    (11, 0x7fa, b"'+|"),
    (12, 0xffa, b"#>"),
    (13, 0x1ff8, b"\0$@[]~"),
];
const BITS_MAX: u32 = 13;

/// Replaces an invalid authority with a valid one. Returns `None` if `block` is unchanged.
pub(super) fn replace_authority(block: &mut [u8]) -> Option<()> {
    let mut rest = &*block;
    let (value, is_huffman) = loop {
        let (prefix_bits, is_literal) = match rest.first()? {
            0x80.. => (7, false),     // An indexed header.
            0x40..0x80 => (6, true),  // A literal that is added to the table.
            0x20..0x40 => (5, false), // A table size update.
            0x00..0x20 => (4, true),  // A literal that is not added.
        };
        let name = read_integer(&mut rest, prefix_bits)?;
        if is_literal {
            let is_authority = match name {
                0 => decode(read_string(&mut rest)?).is_some_and(|name| name == b":authority"),
                index => index == AUTHORITY,
            };
            let value = read_string(&mut rest)?;
            if is_authority {
                break value;
            }
        }
    };
    let valid = make_valid(decode((value, is_huffman))?)?;
    let replacement = if is_huffman {
        huffman_encode(&valid)?
    } else {
        valid
    };
    let end = block.len() - rest.len();
    let len = value.len();
    (replacement.len() == len).then(|| block[end - len..end].copy_from_slice(&replacement))
}

/// Replaces each offending byte with one whose Huffman code has the same length.
fn make_valid(mut authority: Vec<u8>) -> Option<Vec<u8>> {
    if Authority::try_from(authority.as_slice()).is_ok() {
        return None;
    }
    // No valid byte has a code as long as that of `#`. Both pairs have 17 bits.
    if authority.starts_with(b"#i") {
        authority[..2].copy_from_slice(b"+-");
    }
    for byte in &mut authority {
        *byte = match *byte {
            b'/' => b'-',
            b':' => b'B',
            b'[' | b']' => b'~',
            other => other,
        };
    }
    Authority::try_from(authority.as_slice()).ok()?;
    Some(authority)
}

fn read_integer(input: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let prefix = usize::from(*input.split_off_first()?) & mask;
    if prefix < mask {
        return Some(prefix);
    }
    let rest = prost::encoding::decode_varint(input).ok()?;
    prefix.checked_add(rest.try_into().ok()?)
}

/// Returns a string's bytes, and whether they are Huffman-coded.
fn read_string<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], bool)> {
    let is_huffman = *input.first()? >= 0x80;
    let len = read_integer(input, 7)?;
    Some((input.split_off(..len)?, is_huffman))
}

fn decode((bytes, is_huffman): (&[u8], bool)) -> Option<Vec<u8>> {
    if is_huffman {
        huffman_decode(bytes)
    } else {
        Some(bytes.to_vec())
    }
}

pub(super) fn huffman_decode(coded: &[u8]) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(coded.len() * 8 / 5);
    let mut code = 0;
    let mut bits = 0;
    for byte in coded {
        for nth in (0..8).rev() {
            code = code << 1 | u32::from(byte >> nth & 1);
            bits += 1;
            if let Some(symbol) = symbol(code, bits) {
                decoded.push(symbol);
                (code, bits) = (0, 0);
            } else if bits == BITS_MAX {
                return None;
            }
        }
    }
    let is_padding = bits < 8 && code == (1 << bits) - 1;
    is_padding.then_some(decoded)
}

pub(super) fn huffman_encode(decoded: &[u8]) -> Option<Vec<u8>> {
    let mut coded = Vec::with_capacity(decoded.len());
    let mut pending = 0_u32;
    let mut bits = 0;
    for byte in decoded {
        let (code, len) = code(*byte)?;
        pending = pending << len | code;
        bits += len;
        while bits >= 8 {
            bits -= 8;
            coded.push((pending >> bits) as u8);
        }
        pending &= (1 << bits) - 1;
    }
    if bits > 0 {
        let padding = 8 - bits;
        coded.push((pending << padding | ((1 << padding) - 1)) as u8);
    }
    Some(coded)
}

fn symbol(code: u32, bits: u32) -> Option<u8> {
    let (_, first, symbols) = CODES.iter().find(|codes| codes.0 == bits)?;
    symbols.get(code.checked_sub(*first)? as usize).copied()
}

fn code(symbol: u8) -> Option<(u32, u32)> {
    CODES.iter().find_map(|(bits, first, symbols)| {
        let index = symbols.iter().position(|known| *known == symbol)?;
        Some((first + index as u32, *bits))
    })
}
