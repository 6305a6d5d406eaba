//! Removes secrets from messages that quote an operator's input.
//!
//! A private key, a token or a password is often pasted in the wrong place, such as in place of a file's name. The error
//! then ends up in a log or in a bug report.

/// What is shown in place of a secret.
pub const HIDDEN: &str = "<hidden>";

/// The options of a bucket's URL. Any other option may be a credential, such as Azure's `sig`.
const PUBLIC_OPTIONS: [&str; 2] = ["endpoint=", "region="];

/// The last part of a token of `meridian token` is longer than this, and that of a name or an address is shorter.
const TOKEN_CHARS_MIN: usize = 64;

/// Half of a line of PEM, and longer than any word.
const KEY_LINE_CHARS_MIN: usize = 32;

/// Returns `text` without the private keys, the credentials in URLs and the tokens of `meridian token` that it contains.
pub fn hide_secrets(text: &str) -> String {
    (without_private_keys(text).split_inclusive(char::is_whitespace))
        .map(|word| without_token(&without_options(&without_login(word))))
        .collect()
}

/// Whether a message may quote `name`, which a user has given for a file and which is relative to `dir`.
///
/// People put a password or a key in the place of its file's name. So this allows only what exists or looks like a path.
pub fn is_path(dir: &std::path::Path, name: &str) -> bool {
    let is_extension = |end: &str| end.len() <= 6 && end.bytes().all(|c| c.is_ascii_lowercase());
    let has_extension = (name.rsplit_once('.')).is_some_and(|(_, end)| is_extension(end));
    let is_plain = crate::address::is_word(name, "/._-");
    is_plain && (name.starts_with(['/', '.']) || has_extension) || dir.join(name).exists()
}

/// Hides the Base64 after the first line of a key. The message may have cut off the last line.
fn without_private_keys(mut text: &str) -> String {
    const LABEL_END: &str = "PRIVATE KEY-----";
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
    let mut shown = String::new();
    while let Some((before, after)) = text.split_once(LABEL_END) {
        shown.extend([before, LABEL_END]);
        let rest =
            after.trim_start_matches(|c: char| is_base64(c) || c.is_whitespace() || c == '\\');
        let mut words = after[..after.len() - rest.len()].split(|c| !is_base64(c));
        // Advice names the first line of a key, and goes on with ordinary words.
        text = if words.any(|word| word.len() >= KEY_LINE_CHARS_MIN) {
            shown += HIDDEN;
            rest
        } else {
            after
        };
    }
    shown + text
}

/// Hides `USER:PASSWORD` before an `@`. The password may contain any character, as the keys of S3 contain slashes.
fn without_login(word: &str) -> String {
    let Some((before, host)) = word.rsplit_once('@') else {
        return word.to_owned();
    };
    let start = match before.find("://") {
        // A directory has no credentials.
        Some(at) if before[at..].starts_with(":///") => return word.to_owned(),
        Some(at) => at + "://".len(),
        None if before.contains(':') => before.find(char::is_alphanumeric).unwrap_or(0),
        None => return word.to_owned(),
    };
    format!("{}{HIDDEN}@{host}", &before[..start])
}

fn without_options(word: &str) -> String {
    let Some((url, query)) = word.split_once('?').filter(|(url, _)| url.contains("://")) else {
        return word.to_owned();
    };
    let options = query.trim_end_matches(|c: char| c.is_whitespace() || "\"'`):;,.".contains(c));
    let is_public = |option: &str| PUBLIC_OPTIONS.iter().any(|name| option.starts_with(name));
    if options.split('&').all(is_public) {
        word.to_owned()
    } else {
        format!("{url}?{HIDDEN}{}", &query[options.len()..])
    }
}

/// Hides the last part of `ROLE:REGION:BASE64`.
fn without_token(word: &str) -> String {
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let parts = word.split(':').enumerate().map(|(index, part)| {
        let rest = part.trim_start_matches(is_base64);
        if index >= 2 && part.len() - rest.len() > TOKEN_CHARS_MIN {
            format!("{HIDDEN}{rest}")
        } else {
            part.to_owned()
        }
    });
    parts.collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_the_rest_stays() {
        let line = "A".repeat(64);
        let (begin, end) = ("-----BEGIN PRIVATE KEY-----", "-----END PRIVATE KEY-----");
        for (text, expected) in [
            (
                format!("cannot read {begin}\n{line}\nAB==\n{end}: no such file"),
                format!("cannot read {begin}<hidden>{end}: no such file"),
            ),
            (
                format!("'{begin} {line}' or '{begin} {line}'"),
                format!("'{begin}<hidden>' or '{begin}<hidden>'"),
            ),
            (
                format!("\"{begin}\\n{line}\\n"),
                format!("\"{begin}<hidden>"),
            ),
            (
                format!("unexpected argument 'site:eu:{line}-_{line}' found"),
                "unexpected argument 'site:eu:<hidden>' found".to_owned(),
            ),
        ] {
            assert_eq!(hide_secrets(&text), expected);
        }
        for (text, expected) in [
            (
                "use s3://id:a/b@c@bucket/p: no",
                "use s3://<hidden>@bucket/p: no",
            ),
            ("\"root:secret@host:1\" is", "\"<hidden>@host:1\" is"),
            ("use az://c/p?sv=1&sig=abc: no", "use az://c/p?<hidden>: no"),
            ("s3://b?endpoint=https://a:b@host", "s3://<hidden>@host"),
        ] {
            assert_eq!(hide_secrets(text), expected);
        }
    }

    #[test]
    fn ordinary_text_is_unchanged() {
        for text in [
            "use a PEM file with a -----BEGIN PRIVATE KEY----- block",
            "cannot use s3://b/p?endpoint=http://[::1]:9000&region=us: no response\n",
            "file:///mnt/backup@daily and service/host@REALM",
            "why? [2001:db8::1]:2379 – é",
        ] {
            assert_eq!(hide_secrets(text), text);
        }
    }
}
