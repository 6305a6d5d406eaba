//! Puts marked keys, values and secrets into Meridian, and searches for them in all that it prints.

mod faults;
mod inputs;

use std::{fs, path::Path};

use anyhow::{Context, Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};

/// A part of a secret with this many bytes counts as a leak.
const PART_BYTES: usize = 12;

/// What must not be printed, and the places where it was.
#[derive(Default)]
struct Search {
    secrets: Vec<(String, Vec<u8>)>,
    leaks: Vec<String>,
}

impl Search {
    /// Returns a new random word, and searches for it from now on.
    fn mark(&mut self, name: &str) -> String {
        let word: String = (0..24).map(|_| fastrand::alphanumeric()).collect();
        self.add(name, &word);
        word
    }

    fn add(&mut self, name: &str, secret: impl AsRef<[u8]>) {
        let parts = secret.as_ref().as_chunks::<PART_BYTES>().0.iter();
        self.secrets
            .extend(parts.map(|part| (name.to_owned(), part.to_vec())));
    }

    /// Adds the elliptic-curve key in a PEM file, without the parts that are public or the same in all keys.
    fn add_private_key(&mut self, file: &Path) -> Result<()> {
        let pem = fs::read_to_string(file)?;
        let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
        let der = BASE64_STANDARD_NO_PAD.decode(body.trim_end_matches('='))?;
        let name = file.display().to_string();
        self.add(&name, der.get(36..68).context("the key is too short")?);
        self.add(&name, &body[48..88]);
        Ok(())
    }

    /// Adds the secret part of a token of `meridian token`. The root's public key comes before it.
    fn add_token(&mut self, token: &str) -> Result<()> {
        let (_, encoded) = token.rsplit_once(':').context("it is not a token")?;
        self.add("a token", &encoded[88..108]);
        Ok(())
    }

    /// Notes each secret that `text` has in plain form, in hexadecimal, in Base64 or as decimal bytes.
    fn scan(&mut self, place: &str, text: &str) {
        let numbers = text.split(|c: char| !c.is_ascii_digit());
        let decimal: Vec<u8> = numbers.filter_map(|number| number.parse().ok()).collect();
        let hex =
            (text.to_lowercase().replace("0x", "").replace("\\x", "")).replace([' ', ',', ':'], "");
        let base64 = text.replace('-', "+").replace('_', "/");
        for (name, part) in &self.secrets {
            let digits: String = part.iter().map(|byte| format!("{byte:02x}")).collect();
            // One of these starts at a multiple of three bytes in whatever was encoded.
            let mut encoded =
                (0..3).map(|skip| BASE64_STANDARD_NO_PAD.encode(&part[skip..][..PART_BYTES - 3]));
            let plain = str::from_utf8(part).ok();
            let context = match plain.and_then(|plain| text.lines().find(|l| l.contains(plain))) {
                Some(line) => line,
                None if hex.contains(&digits) => "in hexadecimal",
                None if encoded.any(|encoded| base64.contains(&encoded)) => "in Base64",
                None if decimal.windows(PART_BYTES).any(|bytes| bytes == part) => "in decimal",
                None => continue,
            };
            let context = &context[..context.floor_char_boundary(400)];
            self.leaks.push(format!("{place} shows {name}: {context}"));
        }
    }

    fn finish(mut self) -> Result<()> {
        self.leaks.dedup();
        if !self.leaks.is_empty() {
            bail!("{}", self.leaks.join("\n"));
        }
        Ok(())
    }
}

#[test]
fn search_finds_a_secret_in_every_notation() {
    let mut search = Search::default();
    let secret = search.mark("the secret");
    let bytes = secret.as_bytes();
    search.scan("a harmless text", "[1, 2, 3] 0xff YWJj");
    assert_eq!(search.leaks, [""; 0]);
    let prefixed = |prefix| BASE64_STANDARD_NO_PAD.encode(format!("{prefix}{secret}"));
    for text in [
        format!("a {secret}."),
        format!("{bytes:?}"),
        format!("{bytes:02X?}"),
        prefixed(""),
        prefixed("a"),
        prefixed("ab"),
    ] {
        search.scan("a text", &text);
        assert!(!search.leaks.is_empty(), "{text}");
        search.leaks.clear();
    }
}
