//! Packets there and back: limits, cuts, mutations, anything at all.
