//! Turns the operator's arguments, settings file or Helm values into a change, and reads the files that they name.

use std::{collections::BTreeMap, fs, io::Read, path::Path};

use anyhow::{Context, Error, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_conf::{Kind, Setting, flatten, values::unreadable};
use meridian_installation::{Edit, REQUEST_BYTES_MAX};
use toml::{Table, Value};

/// The key with the settings that a file ends by their names.
const UNSET: &str = "unset";

/// Follows the key of a secret if the value is in a file.
const IN_FILE: &str = ".file";

pub(super) fn name_of(region: Option<&str>, key: &str) -> String {
    region.map_or(key.to_owned(), |region| format!("{region}/{key}"))
}

/// Each word is `KEY=VALUE`.
pub(super) fn parse_values(words: &[String], region: Option<&str>) -> Result<Edit> {
    let mut edit = Edit::default();
    for word in words {
        let (key, text) = word
            .split_once('=')
            .context("write each setting as KEY=VALUE, without spaces around the =")?;
        let value = match secret_in_file(key) {
            Some(_) => text.into(),
            None => Setting::find(key).map_err(Error::msg)?.parse(text),
        };
        add_value(&mut edit, region, key, value, Path::new(""))?;
    }
    Ok(edit)
}

/// Returns the change that replaces the settings of `region`, or all settings, with those in `file`.
pub(super) fn read_file(file: &Path, region: Option<&str>) -> Result<Edit> {
    let text = meridian_runtime::text::read(file)
        .with_context(|| format!("cannot read {}", file.display()))?;
    let mut table = meridian_conf::parse_toml(&text, file)?;
    let regions = table
        .remove("regions")
        .map(Value::try_into::<BTreeMap<String, Table>>);
    ensure!(
        regions.is_none() || region.is_none(),
        "the file has [regions]. Omit --region"
    );
    let regions = (regions.transpose().ok())
        .context("regions: must have one table for each region")?
        .unwrap_or_default();
    let base = file.with_file_name("");
    let mut edit = Edit::default();
    edit.unset.push(name_of(region, ""));
    add_table(&mut edit, region, table, &base)?;
    for (region, own) in regions {
        add_table(&mut edit, Some(&region), own, &base)?;
    }
    Ok(edit)
}

/// Lets `edit` set the values in `settings`, and unset the names that those list. The relative name of a file starts at `base`.
pub(crate) fn add_table(
    edit: &mut Edit,
    region: Option<&str>,
    mut settings: Table,
    base: &Path,
) -> Result<()> {
    if let Some(list) = settings.remove(UNSET) {
        let names = list.try_into::<Vec<String>>().ok();
        let is_name = |name: &String| !name.is_empty() && !name.ends_with('/');
        let names = (names.filter(|names| names.iter().all(is_name)))
            .context("unset: must be a list of keys or tables, such as [\"audit\"]")?;
        for name in names {
            edit.unset.push(name_in(region, &name)?);
        }
    }
    for (key, value) in flatten(settings) {
        ensure!(
            !value.is_table(),
            "[{key}] is empty. Set one of its keys, or remove it"
        );
        add_value(edit, region, &key, value, base)?;
    }
    Ok(())
}

/// Returns the full form of `name`, which is `KEY` or `REGION/KEY`, and is listed in the settings of `region`.
fn name_in(region: Option<&str>, name: &str) -> Result<String> {
    match (name.split_once('/'), region) {
        (None, _) => Ok(name_of(region, name)),
        (Some((other, _)), Some(region)) if other != region => {
            bail!("unset: {name} is not a setting of {region}. List it at the top of all settings")
        }
        (Some(_), _) => Ok(name.to_owned()),
    }
}

/// Lets `edit` set one value. If that names a file, the contents take its place.
fn add_value(
    edit: &mut Edit,
    region: Option<&str>,
    key: &str,
    value: Value,
    base: &Path,
) -> Result<()> {
    let (key, complete) = if let Some((secret, setting)) = secret_in_file(key) {
        let text = meridian_runtime::text::decode(&contents(key, &value, base)?);
        let found =
            setting.parse_lines(&text.with_context(|| format!("{key}: cannot read the file"))?);
        let problem = "the file must have the value, or each entry of a list on its own line. \
                       A line that starts with # is a comment";
        (secret, found.with_context(|| format!("{key}: {problem}"))?)
    } else if Setting::find(key).map_err(Error::msg)?.kind == Kind::File {
        let encoded = BASE64_STANDARD.encode(contents(key, &value, base)?);
        (key, encoded.into())
    } else {
        (key, value)
    };
    edit.set.insert(name_of(region, key), complete);
    Ok(())
}

/// If `key` names the file with the value of a secret, returns the key and the setting of that secret.
fn secret_in_file(key: &str) -> Option<(&str, &'static Setting)> {
    let secret = key.strip_suffix(IN_FILE)?;
    let setting = Setting::find(secret).ok()?;
    (setting.kind == Kind::Secret).then_some((secret, setting))
}

/// Reads the file that the value of `key` names.
fn contents(key: &str, value: &Value, base: &Path) -> Result<Vec<u8>> {
    let name = (value.as_str()).with_context(|| format!("{key}: must be the path of a file"))?;
    let mut contents = Vec::new();
    let read = fs::File::open(base.join(name))
        .and_then(|file| file.take(REQUEST_BYTES_MAX).read_to_end(&mut contents));
    match read {
        Ok(_) => Ok(contents),
        Err(error) => bail!("{key}: {}", unreadable(base, name, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `settings` from a directory that also has the file `secret` with these `lines`.
    fn read(settings: &str, lines: &str) -> Result<Edit> {
        meridian_node::register_protocols();
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join("secret"), lines)?;
        fs::write(dir.path().join("settings.toml"), settings)?;
        read_file(&dir.path().join("settings.toml"), None)
    }

    #[test]
    fn secret_comes_from_a_file() {
        let single = "gateway.acl.default_token.file = 'secret'";
        let edit = read(single, "the-token\r\n").unwrap();
        assert_eq!(edit.set["gateway.acl.default_token"], "the-token".into());
        let list = "regions.eu.gateway.consul.tokens.file = 'secret'";
        let edit = read(list, "# Our tokens\nfirst,token\n\n #revoked\nsecond-token").unwrap();
        assert_eq!(
            edit.set["eu/gateway.consul.tokens"],
            vec!["first,token", "second-token"].into()
        );
        for (settings, lines) in [(single, "first-token\nsecond-token"), (list, "\n")] {
            let error = read(settings, lines).err().unwrap().to_string();
            assert!(error.contains(".file: the file must have"), "{error}");
        }
    }

    #[test]
    fn file_names_what_it_unsets() {
        let settings = "unset = ['audit', 'us/audit']\nregions.eu.unset = ['gateway.acl']";
        let edit = read(settings, "").unwrap();
        assert_eq!(edit.unset, ["", "audit", "us/audit", "eu/gateway.acl"]);
        for wrong in [
            "unset = 'audit'",
            "unset = ['']",
            "unset = ['eu/']",
            "regions.eu.unset = ['us/audit']",
        ] {
            let error = read(wrong, "").err().unwrap().to_string();
            assert!(error.starts_with("unset: "), "{error}");
        }
    }
}
