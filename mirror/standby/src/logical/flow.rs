//! Computes where chains of logical mirrors copy a prefix, in order to find chains that lead back to their start. It has no I/O.
//!
//! A logical mirror copies prefixes from one cluster to another, and can rename them. If its writes came back to the keys that it
//! reads, the mirrors would copy each other's writes forever. A [`Flow`] describes one rule or a chain of rules, and `loops` uses
//! [`find_loop`] to refuse such a setup.
//!
//! All prefixes are ASCII-escaped, as in a checkpoint.

use serde::{Deserialize, Serialize};

/// The keys under one prefix, and where a chain of mirrors copies them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The mirrors, in the order in which a key passes them.
    #[serde(rename = "mirrors")]
    pub(super) mirrors: Vec<Hop>,
    #[serde(rename = "from")]
    from: String,
    #[serde(rename = "to")]
    to: String,
    /// The prefixes that are not copied, relative to `from` and `to`.
    #[serde(rename = "except")]
    except: Vec<String>,
}

/// One mirror of a chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hop {
    #[serde(rename = "name")]
    pub(super) name: String,
    /// The id of the cluster that the mirror reads, in hexadecimal.
    #[serde(rename = "home")]
    pub(super) home: String,
}

impl Flow {
    /// Returns a flow for each rule of a mirror, given as in its checkpoint.
    pub(super) fn of_rules(mirror: &Hop, rules: &[String], targets: &[String]) -> Vec<Self> {
        let exclusions = rules.iter().skip(targets.len());
        let excluded = exclusions.filter_map(|text| text.strip_prefix("not "));
        let flow = |(rule, to): (&String, &String)| {
            let from = rule.strip_suffix(to)?.strip_suffix(" -> ")?;
            Some(Self {
                mirrors: vec![mirror.clone()],
                from: from.to_owned(),
                to: to.clone(),
                except: relative_to(from, excluded.clone().map(str::to_owned))?,
            })
        };
        rules.iter().zip(targets).filter_map(flow).collect()
    }

    /// Returns the flow of a mirror that copies every key under its own name.
    pub(super) fn of_everything() -> Self {
        Self {
            mirrors: Vec::new(),
            from: String::new(),
            to: String::new(),
            except: Vec::new(),
        }
    }

    /// Returns the flow of the keys that pass this flow and then `next`, or `None` if no key passes both.
    pub(super) fn then(&self, next: &Self) -> Option<Self> {
        let shared = std::cmp::max_by_key(&self.to, &next.from, |prefix| prefix.len());
        let from = self.from.clone() + shared.strip_prefix(&self.to)?;
        let to = next.to.clone() + shared.strip_prefix(&next.from)?;
        let not_written = self.except.iter().map(|rest| self.to.clone() + rest);
        let not_read = next.except.iter().map(|rest| next.from.clone() + rest);
        Some(Self {
            except: relative_to(shared, not_written.chain(not_read))?,
            mirrors: [&self.mirrors[..], &next.mirrors].concat(),
            from,
            to,
        })
    }
}

/// Returns the `excluded` prefixes that lie under `prefix`, with `prefix` stripped. Returns `None` if an exclusion covers all of
/// `prefix`.
fn relative_to(prefix: &str, excluded: impl Iterator<Item = String>) -> Option<Vec<String>> {
    let mut relative = Vec::new();
    for exclusion in excluded {
        if prefix.starts_with(&exclusion) {
            return None;
        }
        relative.extend(exclusion.strip_prefix(prefix).map(str::to_owned));
    }
    Some(relative)
}

/// Returns a flow in `back` that closes a loop. `rules` are one mirror's own flows, and `back` are the flows from its standby to
/// its home.
pub(super) fn find_loop<'a>(rules: &[Flow], back: &'a [Flow]) -> Option<&'a Flow> {
    // For each rule, find the rules that read its writes, and the flow through which those writes return.
    let mut readers = vec![std::collections::BTreeMap::new(); rules.len()];
    for (rule, readers) in rules.iter().zip(&mut readers) {
        for flow in back {
            let Some(returned) = rule.then(flow) else {
                continue;
            };
            let reading = (0..rules.len()).filter(|next| returned.then(&rules[*next]).is_some());
            readers.extend(reading.map(|next| (next, flow)));
        }
    }
    // Each round removes the paths that end after one more step. What remains leads into a loop.
    for _ in rules {
        let ends: Vec<_> = readers.iter().map(|readers| readers.is_empty()).collect();
        for readers in &mut readers {
            readers.retain(|next, _| !ends[*next]);
        }
    }
    readers.into_iter().flatten().map(|(_, flow)| flow).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows(text: &str) -> Vec<Flow> {
        let rules: Vec<_> = text.split(", ").map(str::to_owned).collect();
        let targets = rules
            .iter()
            .filter_map(|rule| Some(rule.split_once(" -> ")?.1.to_owned()));
        let mirror = Hop {
            name: "one".into(),
            home: "1".into(),
        };
        Flow::of_rules(&mirror, &rules, &targets.collect::<Vec<_>>())
    }

    #[test]
    fn opposite_mirrors_form_a_loop_only_if_a_rule_reads_its_own_writes() {
        for (there, back, is_loop) in [
            ("a/ -> a/", "a/ -> a/", true),
            (" -> ", "a/b/ -> a/b/", true),
            ("a/ -> x/", "x/ -> a/", true),
            (" -> us/", " -> eu/", true),
            ("a/ -> x/, b/ -> y/", "x/ -> b/, y/ -> a/", true),
            ("a/ -> a/, not a/b/c/", "a/b/ -> a/b/", true),
            ("a/ -> a/", "b/ -> b/", false),
            ("a/ -> x/", "x/ -> b/", false),
            ("a/ -> us/a/", "a/ -> eu/a/", false),
            ("a/ -> x/, b/ -> y/", "x/ -> b/", false),
            ("a/ -> a/, not a/b/", "a/b/ -> a/b/", false),
            (" -> us/, not eu/", " -> eu/, not us/", false),
        ] {
            for [own, opposite] in [[there, back], [back, there]] {
                let found = find_loop(&flows(own), &flows(opposite)).is_some();
                assert_eq!(found, is_loop, "[{own}] and [{opposite}]");
            }
        }
    }
}
