//! Bounds the memory that all requests together hold of keys and values.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// What a key costs besides its bytes: its entries in the maps of one state, and its part of an edit.
pub const ITEM_BYTES: usize = 384;

/// The bytes that some requests share.
#[derive(Debug)]
pub struct Budget {
    total: usize,
    left: AtomicUsize,
}

impl Budget {
    /// Creates a budget of this size.
    pub fn new(bytes: usize) -> Self {
        Self {
            total: bytes,
            left: AtomicUsize::new(bytes),
        }
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Starts a reservation of no bytes.
    pub fn room(&self) -> Room<'_> {
        Room {
            budget: self,
            taken: 0,
        }
    }
}

/// A [`Budget`] is used up.
#[derive(Debug)]
pub struct OverBudget;

/// A part of a [`Budget`], until it is dropped.
#[derive(Debug)]
pub struct Room<'a> {
    budget: &'a Budget,
    taken: usize,
}

impl Room<'_> {
    /// Reserves more bytes.
    ///
    /// # Errors
    /// The budget does not have them. Waiting could deadlock two requests.
    pub fn take(&mut self, bytes: usize) -> Result<(), OverBudget> {
        let left = &self.budget.left;
        let taken = left.try_update(Relaxed, Relaxed, |left| left.checked_sub(bytes));
        taken.map_err(|_left| OverBudget)?;
        self.taken += bytes;
        Ok(())
    }

    /// Returns bytes that it has taken.
    pub fn release(&mut self, bytes: usize) {
        self.taken -= bytes;
        self.budget.left.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn taken(&self) -> usize {
        self.taken
    }
}

impl Drop for Room<'_> {
    fn drop(&mut self) {
        self.release(self.taken);
    }
}
