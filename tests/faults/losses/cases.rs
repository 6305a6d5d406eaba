//! Lists the cases, and predicts their results. There is no I/O here.

use std::{collections::BTreeSet, fmt};

use meridian_tests::{
    installation::{Group, Role},
    runner::Action,
};

/// The indexes of two regions of a shape: the home, and the standby that is in sync.
pub(super) const HOME: usize = 0;
pub(super) const IN_SYNC: usize = 1;

const WITNESS: Group = Group::witness("ap");

const SHAPES: [Shape; 6] = [
    &[Group::site("us", 3), Group::site("eu", 3), WITNESS],
    &[Group::site("us", 3), Group::site("eu", 1), WITNESS],
    &[Group::site("us", 1), Group::site("eu", 1), WITNESS],
    &[
        Group::site("us", 1),
        Group::site("eu", 1),
        Group::site("ap", 1),
    ],
    &[Group::site("us", 3)],
    &[Group::site("us", 1)],
];

pub(super) type Shape = &'static [Group];

/// A machine of a shape, shown as `a1` to `c3`. A region's first machine has its seat at the arbiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) region: usize,
    pub(super) machine: usize,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) shape: Shape,
    /// The machines are either killed at the same moment, or leave one after another.
    pub(super) action: Action,
    pub(super) places: Vec<Place>,
}

/// What brings writes back after a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Continues,
    FailsOver,
    NeedsRecover,
}

impl Case {
    /// The table of what survives which loss. `None` if no machine has the data, so that none gives a verdict.
    pub(super) fn predict(&self) -> Option<Outcome> {
        if self.has_majority(HOME) && self.has_arbiter()
            || self.sites().all(|site| self.has_majority(site))
        {
            Some(Outcome::Continues)
        } else if self.has_arbiter() && self.has_majority(IN_SYNC) {
            Some(Outcome::FailsOver)
        } else {
            let has_copy = self.sites().any(|site| self.survivors(site) > 0);
            has_copy.then_some(Outcome::NeedsRecover)
        }
    }

    /// The sites that still have a machine, but no majority.
    pub(super) fn minorities(&self) -> impl Iterator<Item = usize> {
        self.sites()
            .filter(|site| self.survivors(*site) > 0 && !self.has_majority(*site))
    }

    pub(super) fn loses_arbiter(&self) -> bool {
        has_seats(self.shape) && !self.has_arbiter()
    }

    pub(super) fn shape_name(&self) -> String {
        let name = |group: &Group| {
            if group.role == Role::Site {
                group.machines.to_string()
            } else {
                group.role.to_string()
            }
        };
        self.shape.iter().map(name).collect::<Vec<_>>().join("+")
    }

    fn sites(&self) -> impl Iterator<Item = usize> {
        (0..self.shape.len()).filter(|region| self.shape[*region].role == Role::Site)
    }

    fn survivors(&self, region: usize) -> usize {
        let lost = self.places.iter().filter(|place| place.region == region);
        self.shape[region].machines - lost.count()
    }

    fn has_majority(&self, site: usize) -> bool {
        self.survivors(site) * 2 > self.shape[site].machines
    }

    fn has_arbiter(&self) -> bool {
        let lost_seats = self.places.iter().filter(|place| place.machine == 0);
        has_seats(self.shape) && lost_seats.count() < 2
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match self.action {
            Action::Leave => "leave",
            _ => "lose",
        };
        write!(f, "{}/{action}/", self.shape_name())?;
        for Place { region, machine } in &self.places {
            write!(f, "{}{}", ['a', 'b', 'c'][*region], machine + 1)?;
        }
        Ok(())
    }
}

/// Returns all cases, ordered by shape.
pub(super) fn all() -> Vec<Case> {
    let of_shape = |shape| departures(shape).into_iter().chain(losses(shape));
    SHAPES.into_iter().flat_map(of_shape).collect()
}

fn has_seats(shape: Shape) -> bool {
    shape.len() == 3
}

/// Every subset of the machines. Those of a site that have no seat are alike, so only their number counts.
fn subsets(shape: Shape, seats: usize) -> Vec<Vec<Place>> {
    let mut all = vec![Vec::new()];
    for (region, group) in shape.iter().enumerate() {
        for machine in 0..group.machines {
            let place = |machine| Place { region, machine };
            let mut larger = all.clone();
            larger.retain(|subset| machine <= seats || subset.contains(&place(machine - 1)));
            all.extend(
                larger
                    .into_iter()
                    .map(|subset| [subset, vec![place(machine)]].concat()),
            );
        }
    }
    all.split_off(1)
}

fn losses(shape: Shape) -> impl Iterator<Item = Case> {
    let case = move |places| Case {
        shape,
        action: Action::Kill,
        places,
    };
    let all = subsets(shape, usize::from(has_seats(shape))).into_iter();
    all.map(case).filter(|case| case.predict().is_some())
}

/// Sequences of which some prefix is each subset. A machine that leaves passes its seat on, so all of a site are alike.
/// The seat's holder leaves first in every other sequence, and last in the rest.
fn departures(shape: Shape) -> Vec<Case> {
    let counts = |places: &[Place]| {
        [0, 1, 2].map(|region| places.iter().filter(|place| place.region == region).count())
    };
    let mut open: BTreeSet<_> = subsets(shape, 0)
        .iter()
        .map(|subset| counts(subset))
        .collect();
    let mut cases = Vec::new();
    while !open.is_empty() {
        let mut places = Vec::new();
        for target in open.clone() {
            let left = counts(&places);
            if left.iter().zip(target).any(|(left, target)| *left > target) {
                continue;
            }
            open.remove(&target);
            for (region, group) in shape.iter().enumerate() {
                places.extend((left[region]..target[region]).map(|nth| Place {
                    region,
                    machine: (nth + cases.len() % 2) % group.machines,
                }));
            }
        }
        cases.push(Case {
            shape,
            action: Action::Leave,
            places,
        });
    }
    cases
}
