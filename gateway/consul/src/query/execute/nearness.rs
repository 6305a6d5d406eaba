//! The order of instances by their distance from a node.
//!
//! Invariant: the sort is stable, so what has no coordinate keeps its shuffled place, last. The distance
//! is that of Consul's network coordinates.

use std::{net::IpAddr, sync::Arc};

use serde_json::Value;

use crate::{
    catalog::{Catalog, Instance, RegionIndex},
    keys::Lowercase,
};

/// How far behind the node itself may have come and still be put first.
const ORIGIN_SEARCH_MAX: usize = 10;

/// A node that answers are sorted from.
#[derive(Clone, Debug)]
pub struct Near {
    region: Lowercase,
    node: Lowercase,
}

/// A coordinate as Consul's agents tell it, in seconds.
#[derive(Clone, Debug, PartialEq)]
struct Coordinate {
    vector: Vec<f64>,
    height: f64,
    adjustment: f64,
}

impl Near {
    /// Near to a node of a region.
    pub fn new(region: &str, node: &str) -> Self {
        Self {
            region: Lowercase::new(region),
            node: Lowercase::new(node),
        }
    }

    /// Sorts instances by distance; the node's own goes first.
    pub fn sort(&self, catalog: &Catalog, instances: &mut Vec<Arc<Instance>>) {
        self.sort_by(catalog, instances, |instance| &instance.node().record.node);
    }

    /// Sorts anything by the distance of its node; what is of the node itself goes first.
    pub fn sort_by<T>(&self, catalog: &Catalog, items: &mut Vec<T>, node: impl Fn(&T) -> &str) {
        let distances = catalog.read(|index| {
            let region = index.region(self.region.as_str())?;
            let from = coordinate(region, &self.node)?;
            let distance = |item: &T| {
                let node = Lowercase::new(node(item));
                coordinate(region, &node).map_or(f64::INFINITY, |to| from.distance(&to))
            };
            Some(items.iter().map(distance).collect::<Vec<f64>>())
        });
        let mut within = items.len();
        if let Some(distances) = distances {
            let mut sorted: Vec<_> = distances.into_iter().zip(items.drain(..)).collect();
            sorted.sort_by(|(one, _), (other, _)| one.total_cmp(other));
            items.extend(sorted.into_iter().map(|(_, item)| item));
            within = ORIGIN_SEARCH_MAX;
        }
        let is_origin = |item: &T| Lowercase::new(node(item)) == self.node;
        if let Some(at) = items.iter().take(within).position(is_origin) {
            items.swap(0, at);
        }
    }
}

impl Coordinate {
    fn parse(value: &Value) -> Option<Self> {
        let coordinate = value.get("Coord").unwrap_or(value);
        let number = |name: &str| coordinate.get(name).and_then(Value::as_f64).unwrap_or(0.0);
        let vector = coordinate.get("Vec")?.as_array()?;
        Some(Self {
            vector: vector.iter().filter_map(Value::as_f64).collect(),
            height: number("Height"),
            adjustment: number("Adjustment"),
        })
    }

    fn distance(&self, other: &Self) -> f64 {
        if self.vector.len() != other.vector.len() {
            return f64::INFINITY;
        }
        let pairs = self.vector.iter().zip(&other.vector);
        let squares: f64 = pairs.map(|(one, other)| (one - other).powi(2)).sum();
        let plain = squares.sqrt() + self.height + other.height;
        let adjusted = plain + self.adjustment + other.adjustment;
        if adjusted > 0.0 { adjusted } else { plain }
    }
}

fn coordinate(region: &RegionIndex, node: &Lowercase) -> Option<Coordinate> {
    region
        .coordinate(node.as_str())
        .and_then(|value| Coordinate::parse(value))
}

/// The node whose address is `address`, as text.
pub(super) fn node_at(region: &RegionIndex, address: IpAddr) -> Option<String> {
    let found = region.node_at(&address.to_string())?;
    Some(found.record.node.clone())
}
