//! From a configuration to what the mirror's room takes.

use anyhow::Result;
use meridian_conf::{LogicalMirror, Mirror as MirrorConf, MirrorMode as ModeConf};
use meridian_mirror::{MirrorConfig, MirrorMode, logical::LogicalConfig};

use crate::wire::standby;

pub(crate) fn of(mirror: &MirrorConf) -> Result<MirrorConfig> {
    let MirrorConf {
        name,
        lease_hold,
        drill_record: _,
        mode,
        home: _,
        standby: _,
    } = mirror;
    let mode = match mode {
        ModeConf::Parity => MirrorMode::Parity,
        ModeConf::Logical { logical } => {
            let LogicalMirror { exclude, rules } = logical;
            let rules = standby::rules(rules, exclude)?;
            MirrorMode::Logical(LogicalConfig::new(name.clone(), rules, *lease_hold))
        }
    };
    Ok(MirrorConfig {
        name: name.clone(),
        mode,
        lease_hold: *lease_hold,
    })
}
