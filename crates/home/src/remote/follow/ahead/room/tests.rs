//! How many segments are read at once, by what they take.

use std::collections::VecDeque;

use super::*;

/// Takes what there is; how many segments are under way.
fn fill(budget: &mut MemoryBudget, in_flight: &mut VecDeque<usize>) -> usize {
    in_flight.extend(std::iter::from_fn(|| budget.reserve()));
    assert!(in_flight.iter().sum::<usize>() <= BUDGET_BYTES);
    in_flight.len()
}

/// How many are read at once after many segments of this size.
fn concurrency(bytes: usize) -> usize {
    let (mut budget, mut in_flight) = (MemoryBudget::default(), VecDeque::new());
    for _ in 0..100 {
        fill(&mut budget, &mut in_flight);
        budget.release(in_flight.pop_front().unwrap(), bytes);
    }
    fill(&mut budget, &mut in_flight)
}

#[test]
fn small_segments_are_read_by_many_watches_and_large_ones_by_few() {
    assert_eq!(concurrency(0), 32);
    assert_eq!(concurrency(300 * 1000), 32);
    assert_eq!(concurrency(1 << 20), 16);
    assert_eq!(concurrency(4 << 20), 8);
    assert_eq!(concurrency(20 << 20), 2);
}

#[test]
fn concurrency_drops_as_segments_grow() {
    let (mut budget, mut in_flight) = (MemoryBudget::default(), VecDeque::new());
    fill(&mut budget, &mut in_flight);
    while in_flight.front() != Some(&SEGMENT_BYTES.0) {
        budget.release(in_flight.pop_front().unwrap(), 0);
        fill(&mut budget, &mut in_flight);
    }
    for left in [8, 2] {
        assert!(budget.grow(in_flight[0]));
        in_flight.clear();
        assert_eq!(fill(&mut budget, &mut in_flight), left);
    }
    assert!(!budget.grow(in_flight[0]));
}

#[test]
fn concurrency_recovers_gradually() {
    let (mut budget, mut in_flight) = (MemoryBudget::default(), VecDeque::new());
    fill(&mut budget, &mut in_flight);
    assert!(budget.grow(in_flight[0]));
    in_flight.clear();
    let mut concurrency = Vec::new();
    for _ in 0..100 {
        concurrency.push(fill(&mut budget, &mut in_flight));
        budget.release(in_flight.pop_front().unwrap(), 0);
    }
    assert!(concurrency.is_sorted() && concurrency[8] < 12, "{concurrency:?}");
    assert_eq!(concurrency.last(), Some(&32));
}
