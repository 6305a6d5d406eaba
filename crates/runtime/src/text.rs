//! Turns the files that people write into text. They are UTF-8, or start with the byte-order mark of UTF-8 or UTF-16.

use std::{fs, io, path::Path};

/// Reads a text file, without its byte-order mark.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&fs::read(path)?)
}

/// Decodes the contents of a text file, without its byte-order mark.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match decode_lossy(bytes) {
        // UTF-16 without a mark passes for UTF-8 with a zero after each letter.
        (text, false) if !text.contains('\0') => Ok(text),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "it is not UTF-8 text; save it as UTF-8",
        )),
    }
}

/// Returns the lines of a list without the spaces around them. Omits empty lines, and comments, which start with `#`.
pub fn entries(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Like [`decode`], but replaces invalid bytes, and returns whether there were any.
pub(crate) fn decode_lossy(bytes: &[u8]) -> (String, bool) {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    (text.into_owned(), has_errors)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns `text` in each encoding that an editor marks.
    pub(crate) fn with_marks(text: &str) -> [Vec<u8>; 3] {
        let marked = format!("\u{feff}{text}");
        let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        [marked.into_bytes(), little, big]
    }

    #[test]
    fn marked_text_is_the_same_and_other_encodings_are_named() {
        for bytes in with_marks("pässword\r\n") {
            assert_eq!(decode(&bytes).unwrap(), "pässword\r\n");
        }
        for bytes in [&b"p\xe4ssword"[..], b"p\0w\0"] {
            assert!(decode(bytes).unwrap_err().to_string().contains("UTF-8"));
        }
    }
}
