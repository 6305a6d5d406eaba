//! The rules of a logical mirror: which keys of the home it copies, and what they are called on the standby.
//!
//! Neither the prefixes nor their targets may overlap. The mapping is therefore one to one, and keeps the order of the keys within
//! a rule, which lets the mirror compare both clusters in a single pass. Meridian's own mirror keys and the topology record are
//! never copied.

use meridian_keyspace::KeyRange;

use crate::{clusters::Side, reserved};

/// Limits the number of rules and of exclusions, because every key is matched against all of them.
const RULES_MAX: usize = 64;

/// Limits the total size of the rules, because every checkpoint stores them.
const RULES_BYTES_MAX: usize = 4096;

/// Mirrors the keys with one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The prefix on the home. Empty for all keys.
    pub prefix: Vec<u8>,
    /// The prefix that replaces `prefix` on the standby, if any.
    pub to: Option<Vec<u8>>,
}

impl Rule {
    fn target(&self) -> &[u8] {
        self.to.as_deref().unwrap_or(&self.prefix)
    }
}

/// The rules of one mirror. They map keys one to one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Sorted by prefix.
    rules: Vec<Rule>,
    exclude: Vec<Vec<u8>>,
}

/// The rules are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RulesError {
    #[error("there are no rules. Add at least one prefix; an empty one matches all keys")]
    None,
    #[error(
        "the rules are too large. The limits are {RULES_MAX} rules, {RULES_MAX} \
             exclusions and {RULES_BYTES_MAX} bytes in total"
    )]
    TooMany,
    #[error("the prefixes `{0}` and `{1}` overlap. Combine them into one rule")]
    Overlap(String, String),
    #[error("the targets `{0}` and `{1}` overlap. Change one of them")]
    TargetOverlap(String, String),
    #[error("the target `{0}` is reserved for Meridian. Choose another prefix")]
    Reserved(String),
}

impl Rules {
    /// Validates the rules. `exclude` lists prefixes on the home. The mirror neither copies those
    /// keys nor touches their counterparts on the standby.
    pub fn new(mut rules: Vec<Rule>, mut exclude: Vec<Vec<u8>>) -> Result<Self, RulesError> {
        rules.sort_by(|a, b| a.prefix.cmp(&b.prefix));
        exclude.sort();
        exclude.dedup();
        if rules.is_empty() {
            return Err(RulesError::None);
        }
        check_size(&rules, &exclude)?;
        for (at, rule) in rules.iter().enumerate() {
            if rule.target().starts_with(reserved::PREFIX) {
                return Err(RulesError::Reserved(text(rule.target())));
            }
            for earlier in &rules[..at] {
                check_pair(earlier, rule)?;
            }
        }
        Ok(Self { rules, exclude })
    }

    /// Returns the rules as text, in a canonical order.
    pub fn describe(&self) -> Vec<String> {
        let rule = |rule: &Rule| format!("{} -> {}", text(&rule.prefix), text(rule.target()));
        let excluded = |prefix: &Vec<u8>| format!("not {}", text(prefix));
        let rules = self.rules.iter().map(rule);
        rules.chain(self.exclude.iter().map(excluded)).collect()
    }

    /// Returns the target prefixes, ASCII-escaped. Escaping preserves whether one prefix starts with another.
    pub fn targets(&self) -> Vec<String> {
        self.rules.iter().map(|rule| text(rule.target())).collect()
    }

    /// Returns the standby's name for a key of the home, if the key is mirrored.
    pub fn target(&self, key: &[u8]) -> Option<Vec<u8>> {
        if reserved::is_cluster_local(key) || self.exclude.iter().any(|e| key.starts_with(e)) {
            return None;
        }
        let rule = self.rules.iter().find(|r| key.starts_with(&r.prefix))?;
        let target = [rule.target(), &key[rule.prefix.len()..]].concat();
        let is_allowed = !target.is_empty() && !reserved::is_cluster_local(&target);
        is_allowed.then_some(target)
    }

    /// Returns the home's name for a key on `side`, if the key is mirrored.
    pub fn home_key(&self, side: Side, key: &[u8]) -> Option<Vec<u8>> {
        let key = match side {
            Side::Home => key.to_vec(),
            Side::Standby => {
                let rule = self.rules.iter().find(|r| key.starts_with(r.target()))?;
                [&rule.prefix, &key[rule.target().len()..]].concat()
            }
        };
        self.target(&key).and(Some(key))
    }

    /// Returns the range of each rule on `side`, ordered by the keys' names on the home.
    pub fn ranges(&self, side: Side) -> Vec<KeyRange> {
        let range = |rule: &Rule| match side {
            Side::Home => KeyRange::prefix(&rule.prefix),
            Side::Standby => KeyRange::prefix(rule.target()),
        };
        self.rules.iter().map(range).collect()
    }
}

fn check_size(rules: &[Rule], exclude: &[Vec<u8>]) -> Result<(), RulesError> {
    let rule_bytes = rules.iter().map(|r| r.prefix.len() + 2 * r.target().len());
    let bytes = rule_bytes
        .chain(exclude.iter().map(Vec::len))
        .sum::<usize>();
    let fits = rules.len() <= RULES_MAX && exclude.len() <= RULES_MAX && bytes <= RULES_BYTES_MAX;
    if fits {
        Ok(())
    } else {
        Err(RulesError::TooMany)
    }
}

fn check_pair(first: &Rule, second: &Rule) -> Result<(), RulesError> {
    if overlap(&first.prefix, &second.prefix) {
        return Err(RulesError::Overlap(
            text(&first.prefix),
            text(&second.prefix),
        ));
    }
    if overlap(first.target(), second.target()) {
        let first = text(first.target());
        let second = text(second.target());
        return Err(RulesError::TargetOverlap(first, second));
    }
    Ok(())
}

pub(super) fn overlap(first: &[u8], second: &[u8]) -> bool {
    first.starts_with(second) || second.starts_with(first)
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use meridian_revlog::topology;
    use proptest::prelude::*;

    use super::*;

    fn rule(prefix: &str, to: Option<&str>) -> Rule {
        Rule {
            prefix: prefix.into(),
            to: to.map(Into::into),
        }
    }

    fn rules(pairs: &[(&str, Option<&str>)], exclude: &[&str]) -> Result<Rules, RulesError> {
        let rules = pairs.iter().map(|(prefix, to)| rule(prefix, *to)).collect();
        Rules::new(
            rules,
            exclude.iter().map(|e| e.as_bytes().to_vec()).collect(),
        )
    }

    fn target(rules: &Rules, key: &str) -> Option<String> {
        let target = rules.target(key.as_bytes())?;
        Some(String::from_utf8(target).unwrap())
    }

    #[test]
    fn keys_are_selected_rewritten_and_excluded() {
        let rules = rules(&[("a/", Some("copy/a/")), ("b/", None)], &["a/secret/"]).unwrap();
        let cases = [
            ("a/1", Some("copy/a/1")),
            ("a/", Some("copy/a/")),
            ("b/a/1", Some("b/a/1")),
            ("a/secret/x", None),
            ("a/secret", Some("copy/a/secret")),
            ("c", None),
        ];
        for (key, expected) in cases {
            assert_eq!(target(&rules, key).as_deref(), expected, "{key}");
        }
    }

    #[test]
    fn reserved_keys_are_neither_read_nor_written() {
        let all = rules(&[("", None)], &[]).unwrap();
        assert_eq!(target(&all, "meridian/v1/mirror/guard"), None);
        assert_eq!(all.home_key(Side::Standby, reserved::GUARD), None);
        assert_eq!(
            target(&all, "meridian/v1/x").as_deref(),
            Some("meridian/v1/x")
        );
        let into = rules(&[("x/", Some("meridian/v1/"))], &[]).unwrap();
        assert_eq!(target(&into, "x/mirror/guard"), None);
    }

    #[test]
    fn topology_record_is_not_mirrored() {
        let all = rules(&[("", None)], &[]).unwrap();
        assert_eq!(target(&all, "meridian/v1/topology"), None);
        assert_eq!(all.home_key(Side::Standby, topology::KEY), None);
        let into = rules(&[("x/", Some("meridian/v1/"))], &[]).unwrap();
        assert_eq!(target(&into, "x/topology"), None);
    }

    #[test]
    fn key_with_an_empty_target_is_skipped() {
        let cut = rules(&[("a/", Some(""))], &[]).unwrap();
        assert_eq!(target(&cut, "a/"), None);
        assert_eq!(target(&cut, "a/b").as_deref(), Some("b"));
    }

    #[test]
    fn counterparts_of_excluded_keys_are_not_owned() {
        let rules = rules(&[("a/", Some("b/"))], &["a/own/"]).unwrap();
        assert_eq!(rules.home_key(Side::Standby, b"b/x").unwrap(), b"a/x");
        assert_eq!(rules.home_key(Side::Standby, b"b/own/x"), None);
        assert_eq!(rules.home_key(Side::Standby, b"a/x"), None);
    }

    #[test]
    fn invalid_rules_are_rejected() {
        let shared = rules(&[("a/", Some("x/")), ("a/b/", Some("y/"))], &[]);
        std::assert_matches!(shared, Err(RulesError::Overlap(..)));
        let shared = rules(&[("a/", Some("x/")), ("b/", Some("x/y/"))], &[]);
        std::assert_matches!(shared, Err(RulesError::TargetOverlap(..)));
        let reserved = rules(&[("a/", Some("meridian/v1/mirror/"))], &[]);
        std::assert_matches!(reserved, Err(RulesError::Reserved(_)));
        assert_eq!(rules(&[], &[]), Err(RulesError::None));
        let long = "p".repeat(RULES_BYTES_MAX);
        assert_eq!(rules(&[(&long, None)], &[]), Err(RulesError::TooMany));
    }

    #[test]
    fn the_description_does_not_depend_on_the_order() {
        let ordered = rules(&[("a/", None), ("b/", Some("c/"))], &["a/2", "a/1"]).unwrap();
        let reordered = rules(&[("b/", Some("c/")), ("a/", None)], &["a/1", "a/2"]).unwrap();
        assert_eq!(ordered.describe(), reordered.describe());
        assert_eq!(
            ordered.describe(),
            ["a/ -> a/", "b/ -> c/", "not a/1", "not a/2"]
        );
    }

    fn short() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(
            prop_oneof![Just(b'a'), Just(b'b'), Just(0), Just(0xff)],
            0..4,
        )
    }

    proptest! {
        #[test]
        fn mapping_is_reversible_and_keeps_the_order(
            pairs in proptest::collection::vec((short(), proptest::option::of(short())), 1..4),
            exclude in proptest::collection::vec(short(), 0..2),
            keys in proptest::collection::btree_set(short(), 1..40),
        ) {
            let made = pairs.into_iter().map(|(prefix, to)| Rule { prefix, to }).collect();
            let Ok(rules) = Rules::new(made, exclude) else { return Ok(()) };
            let ranges = rules.ranges(Side::Standby);
            let mut last = None;
            for key in keys {
                let Some(target) = rules.target(&key) else { continue };
                prop_assert_eq!(rules.home_key(Side::Standby, &target), Some(key));
                let next = ranges.iter().position(|r| r.contains(&target)).zip(Some(target));
                prop_assert!(last < next);
                last = next;
            }
        }

        #[test]
        fn escaping_preserves_prefixes(
            prefix in proptest::collection::vec(any::<u8>(), 0..4),
            more in proptest::collection::vec(any::<u8>(), 0..4),
            key in proptest::collection::vec(any::<u8>(), 0..4),
        ) {
            let longer = [prefix.clone(), more].concat();
            prop_assert!(text(&longer).starts_with(&text(&prefix)));
            prop_assert_eq!(text(&key).starts_with(&text(&prefix)), key.starts_with(&prefix));
        }
    }
}
