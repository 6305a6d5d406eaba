//! Parses the rules of an ACL policy.

use std::collections::BTreeMap;

use hcl::{Block, Body};

use crate::{
    acl::{Access, Resource, Rules},
    hcl1::{self, value},
};

const TEXT_BYTES_MAX: usize = 256 << 10;

/// The rules that have no name. The last three have no effect, because their endpoints do not exist.
const UNNAMED: [(&str, Option<Resource>); 5] = [
    ("acl", Some(Resource::Acl)),
    ("operator", Some(Resource::Operator)),
    ("keyring", None),
    ("mesh", None),
    ("peering", None),
];

/// Parses a policy. Like Consul, it ignores unknown resources and fields, but not one that denies something.
pub(crate) fn parse(text: &str) -> Result<Rules, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!(
            "Rules is longer than {TEXT_BYTES_MAX} bytes; split the policy"
        ));
    }
    let body = hcl1::parse(text)?;
    let mut rules = Rules::default();
    let mut unnamed = BTreeMap::new();
    collect(&body, &[], &mut rules, &mut unnamed)?;
    for (word, resource) in UNNAMED {
        if let Some(value) = unnamed.get(word).filter(|value| !value.is_empty()) {
            let access =
                access(value, false).ok_or_else(|| format!("Invalid {word} policy: {value:?}"))?;
            resource
                .into_iter()
                .for_each(|resource| rules.add(resource, "", false, access));
        }
    }
    Ok(rules)
}

/// Adds the rules of `body`, whose enclosing blocks have the labels `outer`.
fn collect<'a>(
    body: &'a Body,
    outer: &[&'a str],
    rules: &mut Rules,
    unnamed: &mut BTreeMap<String, &'a str>,
) -> Result<(), String> {
    for block in body.blocks() {
        let labels = block.labels().iter().map(|label| label.as_str());
        let path: Vec<_> = outer.iter().copied().chain(labels).collect();
        let word = path.first().unwrap_or(&"").to_lowercase();
        let stem = word.strip_suffix("_prefix").unwrap_or(&word);
        let named = Resource::NAMED.iter().find(|(name, _)| *name == stem);
        let is_list = block.body().blocks().any(|inner| inner.labels().is_empty());
        if UNNAMED.iter().any(|(name, _)| *name == word) {
            let value = if path.len() == 1 { value(block) } else { None };
            let value =
                value.ok_or_else(|| format!("Invalid {word} policy: write {word} = \"read\""))?;
            unnamed.insert(word, value);
        } else if named.is_none() && !path.is_empty() {
            if denies(block) {
                return Err(format!(
                    "Invalid policy: {word:?} is no resource, so its deny would have no effect. Correct the name, or move its \
                     rules to the top level"
                ));
            }
        } else if value(block).is_some() || path.len() > 2 {
            return Err(format!(
                "Invalid {word} policy: write {word} \"NAME\" {{ policy = \"read\" }}"
            ));
        } else if let (Some((_, resource)), [_, name], false) = (named, &path[..], is_list) {
            let field = |field: &str| {
                let has_name =
                    |inner: &&Block| inner.labels()[0].as_str().eq_ignore_ascii_case(field);
                block
                    .body()
                    .blocks()
                    .rfind(has_name)
                    .and_then(value)
                    .unwrap_or_default()
            };
            let invalid = |field| {
                format!("Invalid {word} policy: {field} of {name:?} must be read, write or deny")
            };
            if *resource == Resource::Service && !field("intentions").is_empty() {
                access(field("intentions"), false).ok_or_else(|| invalid("intentions"))?;
            }
            let access = access(field("policy"), *resource == Resource::Key)
                .ok_or_else(|| invalid("policy"))?;
            rules.add(*resource, name, stem != word, access);
        } else {
            collect(block.body(), &path, rules, unnamed)?;
        }
    }
    Ok(())
}

fn denies(block: &Block) -> bool {
    value(block).is_some_and(|value| value.eq_ignore_ascii_case("deny"))
        || block.body().blocks().any(denies)
}

fn access(word: &str, allows_list: bool) -> Option<Access> {
    match word.to_lowercase().as_str() {
        "read" => Some(Access::Read),
        "list" if allows_list => Some(Access::List),
        "write" => Some(Access::Write),
        "deny" => Some(Access::Deny),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_and_nesting_are_bounded_and_errors_name_the_line() {
        let error = |text: &str| parse(text).unwrap_err();
        assert!(error(&"a {".repeat(50_000)).contains("nested too deeply"));
        assert!(error(&" ".repeat(TEXT_BYTES_MAX + 1)).contains("split the policy"));
        assert!(error("acl = \"read\"\n\nkey \"a {").starts_with("line 3:"));
    }

    #[test]
    fn deny_is_applied_or_refused() {
        for unknown in [
            r#"key_prefx "a" { policy = "deny" }"#,
            r#"namespace "default" { key_prefix "a" { policy = "deny" } }"#,
            r#"{"key_prefx": {"a": {"policy": "deny"}}}"#,
            r#"operatr = "deny""#,
        ] {
            assert!(
                parse(unknown).unwrap_err().contains("no resource"),
                "{unknown}"
            );
            assert!(parse(&unknown.replace("deny", "read")).is_ok(), "{unknown}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_causes_a_panic(text in r#"(key|acl|policy|"read"|<<A|A|ä|/\*|\*/|[\]\[{}=:,"\\$%#/ \n]){0,24}"#) {
            let _ = parse(&text);
        }
    }
}
