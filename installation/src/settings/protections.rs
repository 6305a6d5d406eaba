//! Refuses a change that would end a protection which the operator has not named (decision 0059).

use anyhow::{Result, ensure};
use meridian_advice::Advice;
use meridian_conf::{Setting, is_within, protocol_tables};
use toml::Value;

use super::{Edit, SharedSettings, Values, split_name};
use crate::record::Machine;

impl SharedSettings {
    /// Fails if these settings, the result of `edit`, lack a protection of the `former` settings that `edit` does not name.
    pub(super) fn check_protections<'a>(
        &self,
        former: impl Iterator<Item = (&'a String, &'a Value)>,
        edit: &Edit,
    ) -> Result<()> {
        let ended =
            former.filter(|(name, value)| !edit.names(name) && self.ends_protection(name, value));
        let names: Vec<_> = ended.map(|(name, _)| name.as_str()).collect();
        ensure!(
            names.is_empty(),
            "the new settings omit {}. A protection ends only by its name. Add each to the settings, with the value that you \
             want; `{}` has the present ones. To end them instead, add `unset = {names:?}` at the top of the settings",
            names.join(", "),
            Advice::ConfigShow
        );
        Ok(())
    }

    /// Like [`Self::check_protections`], for a machine that has lost its settings, and has only the values that it has `applied`.
    pub(crate) fn check_applied_protections(
        &self,
        applied: &Values,
        machine: &Machine,
        edit: &Edit,
    ) -> Result<()> {
        // The applied values do not show whether they were set for this region or for all regions.
        let values = self.values_for(machine);
        let lost = applied.iter().filter(|(key, _)| {
            !values.contains_key(*key) && !edit.names(&format!("{}/{key}", machine.region))
        });
        self.check_protections(lost, edit)
    }

    /// Whether a protection has ended that the setting `name` used to give with `value`.
    fn ends_protection(&self, name: &str, value: &Value) -> bool {
        let (region, key) = split_name(name);
        let current = |name: &str| self.0.get(name)?.value.as_ref();
        // A region that loses its own value gets that of the installation.
        if current(name).is_some() || current(key) == Some(value) {
            return false;
        }
        let is_open = |table: &str| {
            let mut names = self.present().map(|(name, _)| split_name(name));
            names.any(|(of, key)| {
                is_within(key, table) && (of.is_none() || region.is_none() || of == region)
            })
        };
        // A protocol without any setting has no port that would need protection.
        let is_closed = protocol_tables().iter().any(|table| {
            let is_of_port = |relative| !table.data_protections.contains(&relative);
            table.relative(key).is_some_and(is_of_port) && !is_open(table.path)
        });
        !is_closed && Setting::protects(key, value)
    }
}
