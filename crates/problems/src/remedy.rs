//! What an observer adds to a problem, because it sees the whole installation.

use meridian_advice::Advice;

use crate::Problem;

/// What an operator should do next. It takes the place of a problem's usual fix.
///
/// This type cannot be deserialized on purpose: a command that is offered for copying must never come from another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The problem ends by itself.
    Wait,
    /// A machine has stopped for new settings.
    AwaitRestart,
    /// A gateway with a reusable token has stopped.
    AwaitRemoval,
    /// A machine is connected, but responds too late.
    CheckLoad,
    /// A machine does not respond. Its removal cannot be undone, so that command is not the one to copy.
    StartOrRemove {
        /// The command that starts the machine, unless its supervisor does that.
        start: Option<String>,
        /// The command that removes it.
        removal: String,
        /// Where that command runs.
        hub: String,
    },
    /// The cause of an outage is unknown.
    CheckHome,
    /// The home runs, but the observer cannot use it.
    CheckPathToHome,
    /// A switchover to this region has not finished.
    CheckTarget(String),
    /// A takeover has not finished.
    CheckTakeover,
    /// An automatic failover has not started.
    CheckStandby,
    /// A site does not reach the arbiter, or the arbiter lacks a member.
    CheckArbiter,
    /// The arbiter has no quorum, although all its machines respond.
    CheckArbiterMembers,
    /// The arbiter has fewer than three machines.
    AddWitness,
    /// Writes wait for a standby.
    ContinueWithoutStandby,
    /// The standby in this region can take over on an operator's command.
    FailOver(String),
    /// The only standby is a mirror without an installation.
    Promote,
    /// The home is down, and no standby is ready.
    RecoverHome,
    /// The home has lost most of its machines, and the others may have writes that no standby has.
    RecoverFromMinority,
    /// Both the home and the arbiter are down.
    RecoverHomeAndArbiter,
    /// The home runs, but has no lease because it reaches neither the arbiter nor all other sites.
    RecoverIsolatedHome,
    /// The home works, and the arbiter is down.
    ReplaceArbiter,
    /// The same for an arbiter that is a bucket.
    ReplaceBucket,
    /// The standby in this region has lost most of its machines.
    StartOrRebuild(String),
    /// The standby in this region differs from the home.
    Rebuild(String),
    /// The home's lease should last this many seconds.
    LengthenLease(u64),
    /// A standby has not been verified for a long time.
    Verify,
    /// A rollout of settings is in progress.
    WatchRollout,
}

/// Something that follows from a cause, and needs no action of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields are enough")]
pub enum Consequence {
    /// A node's problem. `place` is the machine or the region, if the problem does not name it.
    Problem {
        place: Option<String>,
        problem: Problem,
    },
    /// A site works with fewer machines.
    MachinesLeft {
        site: String,
        running: usize,
        all: usize,
    },
    /// A site has too few machines for a quorum.
    MajorityLost {
        site: String,
        running: usize,
        all: usize,
        is_home: bool,
    },
    /// A recovery or a restore holds up everything else.
    WaitForRecovery,
}

impl Remedy {
    /// Returns the command that carries this remedy out, or prepares it.
    pub fn command(&self) -> Option<String> {
        let command = |advice: Advice<'_>| Some(advice.to_string());
        match self {
            Self::Wait
            | Self::AwaitRestart
            | Self::AwaitRemoval
            | Self::CheckLoad
            | Self::CheckArbiterMembers
            | Self::Promote => None,
            Self::CheckHome
            | Self::CheckPathToHome
            | Self::CheckTarget(_)
            | Self::CheckTakeover
            | Self::CheckStandby
            | Self::CheckArbiter => command(Advice::Doctor),
            Self::RecoverHome
            | Self::RecoverFromMinority
            | Self::RecoverHomeAndArbiter
            | Self::RecoverIsolatedHome
            | Self::ReplaceArbiter
            | Self::ReplaceBucket
            | Self::StartOrRebuild(_)
            | Self::Rebuild(_) => command(Advice::RecoverDryRun),
            Self::StartOrRemove { start, .. } => start.clone(),
            Self::AddWitness => command(Advice::TokenForWitness(&"REGION")),
            Self::ContinueWithoutStandby => {
                command(Advice::ConfigSetTo(&"move.on_standby_loss=continue"))
            }
            Self::FailOver(region) => command(Advice::FailoverDryRun(region)),
            Self::LengthenLease(seconds) => {
                command(Advice::ConfigSetTo(&format!("move.home_lease={seconds}s")))
            }
            Self::Verify => command(Advice::MirrorVerify),
            Self::WatchRollout => command(Advice::ConfigShow),
        }
    }

    /// Whether the command only looks for the cause, with `meridian doctor`.
    pub fn is_diagnosis(&self) -> bool {
        matches!(
            self,
            Self::CheckHome
                | Self::CheckPathToHome
                | Self::CheckTarget(_)
                | Self::CheckTakeover
                | Self::CheckStandby
                | Self::CheckArbiter
        )
    }
}
