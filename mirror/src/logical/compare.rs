//! Compares what the home has with what the standby has, both in key order, and says what brings
//! the standby to the home's state.
//!
//! Invariant: after all of it, the keys of one rule are equal in value and lease, and nothing was
//! touched that the mirror does not own. Pure: pages are given, wants are told.

use std::{cmp::Ordering, collections::VecDeque};

use meridian_home::cluster::WriteOp;
use meridian_keyspace::Record;

use super::{Rules, gather::put};

/// What is to be done about one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Planned {
    /// Nothing.
    Equal,
    /// The standby lacks it.
    Create(WriteOp),
    /// Its value or lease differs.
    Change(WriteOp),
    /// The home does not have it.
    Delete(WriteOp),
}

/// Whether a step could be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It is made.
    Done,
    /// The standby's next page is needed first.
    WantsPage,
}

/// The standby's keys under one rule's target, read in order.
pub(super) struct Column {
    rule: usize,
    page: VecDeque<Record>,
    /// Where the next page begins; none when there is none.
    next: Option<Vec<u8>>,
}

impl Column {
    /// Of the rule at this place.
    pub(super) fn new(rule: usize, rules: &Rules) -> Self {
        let range = rules.target_range(rule);
        Self {
            rule,
            page: VecDeque::new(),
            next: Some(range.to_wire().0.to_vec()),
        }
    }

    /// The rule's place.
    pub(super) fn rule(&self) -> usize {
        self.rule
    }

    /// The first key of the page that is wanted; none after the last page.
    pub(super) fn next(&self) -> Option<&[u8]> {
        self.next.as_deref()
    }

    /// Gives the wanted page, and whether there are more.
    pub(super) fn give(&mut self, page: Vec<Record>, more: bool) {
        let after = page.last().map(|last| [last.key(), &[0]].concat());
        self.next = after.filter(|_| more);
        self.page.extend(page);
    }

    /// The home's next key, as it is called here. On [`Step::WantsPage`] it is to be told again.
    pub(super) fn meet(
        &mut self,
        rules: &Rules,
        target: &[u8],
        record: &Record,
        plan: &mut Vec<Planned>,
    ) -> Step {
        loop {
            let Some(held) = self.page.front() else {
                if self.next.is_some() {
                    return Step::WantsPage;
                }
                plan.push(Planned::Create(put(target.to_vec(), record)));
                return Step::Done;
            };
            match held.key().cmp(target) {
                Ordering::Less => self.delete_front(rules, plan),
                Ordering::Equal => {
                    let is_equal = is_equal(held, record);
                    self.page.pop_front();
                    plan.push(match is_equal {
                        true => Planned::Equal,
                        false => Planned::Change(put(target.to_vec(), record)),
                    });
                    return Step::Done;
                }
                Ordering::Greater => {
                    plan.push(Planned::Create(put(target.to_vec(), record)));
                    return Step::Done;
                }
            }
        }
    }

    /// The home has no more keys for this rule.
    pub(super) fn finish(&mut self, rules: &Rules, plan: &mut Vec<Planned>) -> Step {
        while !self.page.is_empty() {
            self.delete_front(rules, plan);
        }
        match self.next {
            Some(_) => Step::WantsPage,
            None => Step::Done,
        }
    }

    fn delete_front(&mut self, rules: &Rules, plan: &mut Vec<Planned>) {
        let Some(extra) = self.page.pop_front() else {
            return;
        };
        if rules.owner(extra.key()) == Some(self.rule) {
            let key = extra.key().to_vec().into();
            plan.push(Planned::Delete(WriteOp::Delete { key }));
        }
    }
}

fn is_equal(one: &Record, other: &Record) -> bool {
    let (one, other) = (one.fields(), other.fields());
    one.value == other.value && one.lease == other.lease
}

#[cfg(test)]
mod tests;
