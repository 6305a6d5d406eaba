//! What a [`HubChooser`](super::HubChooser) is told and what it answers.

use smallvec::SmallVec;

/// A hub by its place in the configured order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HubIndex(pub usize);

/// What happened to the links to hubs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A dialled hub welcomed us.
    Up(HubIndex),
    /// A dial failed, or the link of a hub ended.
    Down(HubIndex),
    /// A dialled hub told us that it does not lead: it is there, but of no use now.
    NotHome(HubIndex),
    /// The hub in use does not lead any more. It is used until another has welcomed us.
    Moved(HubIndex),
    /// These hubs lead, as far as is known, the best first; they come before all others from now on,
    /// and are dialled at once if another is used that has moved, or none. One that was not known is
    /// known from now on.
    Leaders(Vec<HubIndex>),
    /// These are about to lead: the same, and they are dialled at once though another is used that leads.
    NextLeaders(Vec<HubIndex>),
    /// [`TICK`](crate::machine::TICK) passed.
    Tick,
}

/// What a node is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Dial it and say hello; answer with [`Event::Up`] or [`Event::Down`].
    Dial(HubIndex),
    /// Its link is the hub link from now on (the source chooser is told `HubDown` if another was, then
    /// `HubUp`).
    Use(HubIndex),
    /// Give up this dial, or close this link.
    Close(HubIndex),
}

/// Mostly none.
pub type Commands = SmallVec<[Command; 2]>;
