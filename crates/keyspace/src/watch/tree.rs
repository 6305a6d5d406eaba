//! An interval tree: an AVL tree ordered by (start, end), with one node per watched range.

use std::{cmp::Ordering, collections::BTreeSet};

use crate::{KeyRange, SpanEnd};

/// The watchers of one range. Most ranges have one, which needs no allocation.
#[derive(Clone, Debug)]
pub(super) enum Ids<Id> {
    None,
    One(Id),
    Many(BTreeSet<Id>),
}

impl<Id: Copy + Ord> Ids<Id> {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::None => true,
            Self::One(_) => false,
            Self::Many(ids) => ids.is_empty(),
        }
    }

    pub(super) fn insert(&mut self, id: Id) -> bool {
        match self {
            Self::None => {
                *self = Self::One(id);
                true
            }
            Self::One(only) if *only == id => false,
            Self::One(only) => {
                *self = Self::Many(BTreeSet::from([*only, id]));
                true
            }
            Self::Many(ids) => ids.insert(id),
        }
    }

    pub(super) fn remove(&mut self, id: Id) -> bool {
        match self {
            Self::None => false,
            Self::One(only) if *only == id => {
                *self = Self::None;
                true
            }
            Self::One(_) => false,
            Self::Many(ids) => ids.remove(&id),
        }
    }

    pub(super) fn for_each(&self, found: &mut dyn FnMut(Id)) {
        match self {
            Self::None => {}
            Self::One(id) => found(*id),
            Self::Many(ids) => ids.iter().for_each(|id| found(*id)),
        }
    }
}

/// An index into `IntervalTree::nodes`.
type Link = u32;
const NIL: Link = Link::MAX;

#[derive(Clone, Debug)]
struct Node<Id> {
    range: KeyRange,
    ids: Ids<Id>,
    left: Link,
    right: Link,
    /// The node of this subtree whose range ends last.
    furthest: Link,
    height: u8,
}

#[derive(Clone, Debug)]
pub(super) struct IntervalTree<Id> {
    nodes: Vec<Node<Id>>,
    free: Vec<Link>,
    root: Link,
}

impl<Id> Default for IntervalTree<Id> {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            free: Vec::new(),
            root: NIL,
        }
    }
}

impl<Id: Copy + Ord> IntervalTree<Id> {
    pub(super) fn insert(&mut self, range: &KeyRange, id: Id) -> bool {
        if let Some(at) = self.find(range) {
            return self.node_mut(at).ids.insert(id);
        }
        let new = self.allocate(range.clone(), id);
        self.root = self.insert_below(self.root, new);
        true
    }

    pub(super) fn remove(&mut self, range: &KeyRange, id: Id) -> bool {
        let Some(at) = self.find(range) else {
            return false;
        };
        let removed = self.node_mut(at).ids.remove(id);
        if self.node(at).ids.is_empty() {
            self.root = self.remove_below(self.root, at);
            self.release(at);
        }
        removed
    }

    /// Reports the ids of every range that contains `key`.
    pub(super) fn find_containing(&self, key: &[u8], found: &mut dyn FnMut(Id)) {
        self.find_containing_below(self.root, key, found);
    }

    fn find_containing_below(&self, at: Link, key: &[u8], found: &mut dyn FnMut(Id)) {
        if at == NIL || !self.ends_after(self.node(at).furthest, key) {
            return;
        }
        let node = self.node(at);
        self.find_containing_below(node.left, key, found);
        if node.range.span().start <= key {
            if self.ends_after(at, key) {
                node.ids.for_each(found);
            }
            self.find_containing_below(node.right, key, found);
        }
    }

    fn ends_after(&self, at: Link, key: &[u8]) -> bool {
        end(&self.node(at).range).is_none_or(|end| key < end)
    }

    fn find(&self, range: &KeyRange) -> Option<Link> {
        let mut at = self.root;
        while at != NIL {
            at = match order(range, &self.node(at).range) {
                Ordering::Less => self.node(at).left,
                Ordering::Greater => self.node(at).right,
                Ordering::Equal => return Some(at),
            };
        }
        None
    }

    fn insert_below(&mut self, at: Link, new: Link) -> Link {
        if at == NIL {
            return new;
        }
        if order(&self.node(new).range, &self.node(at).range).is_lt() {
            self.node_mut(at).left = self.insert_below(self.node(at).left, new);
        } else {
            self.node_mut(at).right = self.insert_below(self.node(at).right, new);
        }
        self.rebalance(at)
    }

    /// Removes `target` from the subtree at `at` and returns the new root.
    fn remove_below(&mut self, at: Link, target: Link) -> Link {
        if at == target {
            return self.unlink(at);
        }
        if order(&self.node(target).range, &self.node(at).range).is_lt() {
            self.node_mut(at).left = self.remove_below(self.node(at).left, target);
        } else {
            self.node_mut(at).right = self.remove_below(self.node(at).right, target);
        }
        self.rebalance(at)
    }

    fn unlink(&mut self, at: Link) -> Link {
        let left = self.node(at).left;
        let right = self.node(at).right;
        if right == NIL {
            return left;
        }
        let (first, rest) = self.take_first(right);
        self.node_mut(first).left = left;
        self.node_mut(first).right = rest;
        self.rebalance(first)
    }

    /// Splits the subtree at `at` into its first node and the rest.
    fn take_first(&mut self, at: Link) -> (Link, Link) {
        let left = self.node(at).left;
        if left == NIL {
            return (at, self.node(at).right);
        }
        let (first, rest) = self.take_first(left);
        self.node_mut(at).left = rest;
        (first, self.rebalance(at))
    }

    fn rebalance(&mut self, at: Link) -> Link {
        let left = self.node(at).left;
        let right = self.node(at).right;
        if self.height(left) > self.height(right) + 1 {
            if self.height(self.node(left).left) < self.height(self.node(left).right) {
                self.node_mut(at).left = self.rotate_left(left);
            }
            return self.rotate_right(at);
        }
        if self.height(right) > self.height(left) + 1 {
            if self.height(self.node(right).right) < self.height(self.node(right).left) {
                self.node_mut(at).right = self.rotate_right(right);
            }
            return self.rotate_left(at);
        }
        self.refresh(at);
        at
    }

    fn rotate_left(&mut self, at: Link) -> Link {
        let raised = self.node(at).right;
        self.node_mut(at).right = self.node(raised).left;
        self.refresh(at);
        self.node_mut(raised).left = at;
        self.refresh(raised);
        raised
    }

    fn rotate_right(&mut self, at: Link) -> Link {
        let raised = self.node(at).left;
        self.node_mut(at).left = self.node(raised).right;
        self.refresh(at);
        self.node_mut(raised).right = at;
        self.refresh(raised);
        raised
    }

    /// Recomputes `height` and `furthest` from the children.
    fn refresh(&mut self, at: Link) {
        let left = self.node(at).left;
        let right = self.node(at).right;
        let height = 1 + self.height(left).max(self.height(right));
        let mut furthest = at;
        for child in [left, right] {
            if child != NIL {
                let candidate = self.node(child).furthest;
                if order_ends(&self.node(candidate).range, &self.node(furthest).range).is_gt() {
                    furthest = candidate;
                }
            }
        }
        let node = self.node_mut(at);
        node.height = height;
        node.furthest = furthest;
    }

    fn height(&self, at: Link) -> u8 {
        if at == NIL { 0 } else { self.node(at).height }
    }

    fn allocate(&mut self, range: KeyRange, id: Id) -> Link {
        let at = self.free.last().copied().unwrap_or_else(|| {
            Link::try_from(self.nodes.len())
                .ok()
                .filter(|at| *at != NIL)
                .expect("2^32 ranges do not fit in memory")
        });
        let node = Node {
            range,
            ids: Ids::One(id),
            left: NIL,
            right: NIL,
            furthest: at,
            height: 1,
        };
        match self.free.pop() {
            Some(_) => *self.node_mut(at) = node,
            None => self.nodes.push(node),
        }
        at
    }

    /// Frees the node's slot and the memory of its range.
    fn release(&mut self, at: Link) {
        self.node_mut(at).range = KeyRange::from_wire(&[], &[]);
        self.free.push(at);
    }

    fn node(&self, at: Link) -> &Node<Id> {
        &self.nodes[at as usize]
    }

    fn node_mut(&mut self, at: Link) -> &mut Node<Id> {
        &mut self.nodes[at as usize]
    }
}

fn end(range: &KeyRange) -> Option<&[u8]> {
    match range.span().end {
        SpanEnd::Before(end) => Some(end),
        SpanEnd::Unbounded => None,
        SpanEnd::Single => unreachable!("single keys are kept in the hash map"),
    }
}

fn order(a: &KeyRange, b: &KeyRange) -> Ordering {
    a.span()
        .start
        .cmp(b.span().start)
        .then_with(|| order_ends(a, b))
}

fn order_ends(a: &KeyRange, b: &KeyRange) -> Ordering {
    match (end(a), end(b)) {
        (Some(a), Some(b)) => a.cmp(b),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => Ordering::Equal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl<Id: Copy + Ord> IntervalTree<Id> {
        /// Checks the order, balance and `furthest` of every node. Returns the number of nodes.
        pub(crate) fn check(&self) -> usize {
            let nodes = self.check_below(self.root);
            assert_eq!(nodes + self.free.len(), self.nodes.len());
            nodes
        }

        fn check_below(&self, at: Link) -> usize {
            if at == NIL {
                return 0;
            }
            let node = self.node(at);
            assert!(!node.ids.is_empty());
            assert!(self.height(node.left).abs_diff(self.height(node.right)) <= 1);
            assert_eq!(
                node.height,
                1 + self.height(node.left).max(self.height(node.right))
            );
            let mut greatest = &node.range;
            for (child, side) in [(node.left, Ordering::Less), (node.right, Ordering::Greater)] {
                if child != NIL {
                    assert_eq!(order(&self.node(child).range, &node.range), side);
                    let below = &self.node(self.node(child).furthest).range;
                    if order_ends(below, greatest).is_gt() {
                        greatest = below;
                    }
                }
            }
            assert!(order_ends(&self.node(node.furthest).range, greatest).is_eq());
            1 + self.check_below(node.left) + self.check_below(node.right)
        }
    }
}
