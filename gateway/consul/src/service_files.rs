//! Reads the services and checks in the configuration files of a Consul agent. Other settings are ignored.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::hcl1;

/// A service or check, in the form of a request to the agent API.
#[derive(Debug)]
pub(crate) struct Definition {
    pub(crate) file: PathBuf,
    pub(crate) is_service: bool,
    pub(crate) body: Value,
}

/// Reads files, and the `.json` and `.hcl` files of directories. Services come first, because checks refer to them.
///
/// # Errors
/// A message that names the file that cannot be read or parsed.
pub(crate) fn read_service_files(paths: &[PathBuf]) -> Result<Vec<Definition>, String> {
    let mut definitions = Vec::new();
    for path in paths {
        let files = files_at(path).map_err(|error| format!("{}: {error}", path.display()))?;
        for file in files {
            let mut config =
                parse(&file).map_err(|error| format!("{}: {error}", file.display()))?;
            for (name, is_service) in [("service", true), ("check", false)] {
                for mut body in take_list(&mut config, name) {
                    if !body.is_object() {
                        return Err(format!("{}: each {name} must be an object", file.display()));
                    }
                    if is_service {
                        normalize_service(&mut body);
                    }
                    let file = file.clone();
                    definitions.push(Definition {
                        file,
                        is_service,
                        body,
                    });
                }
            }
        }
    }
    definitions.sort_by_key(|definition| !definition.is_service);
    Ok(definitions)
}

fn files_at(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !std::fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = std::fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut files = entries.collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| {
        file.is_file()
            && file
                .extension()
                .is_some_and(|end| end == "json" || end == "hcl")
    });
    files.sort();
    Ok(files)
}

fn parse(file: &Path) -> Result<Value, Box<dyn std::error::Error>> {
    let text = meridian_runtime::text::read(file)?;
    let mut config = if file.extension().is_some_and(|end| end == "json") {
        serde_json::from_str(&text)?
    } else {
        hcl1::to_json(&hcl1::parse(&text)?)
    };
    // HCL includes JSON, whose outermost object has no key.
    if let Some(fields) = config.as_object_mut()
        && let Some(outermost) = fields.remove("")
    {
        config = if fields.is_empty() {
            outermost
        } else {
            Value::Null
        };
    }
    if !config.is_object() {
        return Err("it must be one JSON object, or HCL in which every block has a name".into());
    }
    Ok(config)
}

/// Returns a field of a definition, in any case and with or without underscores.
pub(crate) fn field<'a>(body: &'a Value, name: &str) -> Option<&'a Value> {
    let is_match = |key: &str| key.replace('_', "").eq_ignore_ascii_case(name);
    Some(body.as_object()?.iter().find(|(key, _)| is_match(key))?.1)
}

/// Removes the fields `NAME` and `NAMEs`, in any case. Each can be one block or a list. The plural comes first, as in
/// Consul, because the order gives checks their ids.
fn take_list(object: &mut Value, name: &str) -> Vec<Value> {
    let mut list = Vec::new();
    let plural = format!("{name}s");
    for name in [&plural, name] {
        let Some(fields) = object.as_object_mut() else {
            break;
        };
        fields.retain(|field, value| {
            let is_match = field.eq_ignore_ascii_case(name);
            match value {
                Value::Array(items) if is_match => list.append(items),
                _ if is_match && !value.is_null() => list.push(value.take()),
                _ => {}
            }
            !is_match
        });
    }
    list
}

/// Converts what Consul accepts in a file, but not in its API.
fn normalize_service(service: &mut Value) {
    service["checks"] = take_list(service, "check").into();
    if let Some(port) = service["port"]
        .as_str()
        .and_then(|port| port.parse::<u16>().ok())
    {
        service["port"] = port.into();
    }
    let meta = service.get_mut("meta").and_then(Value::as_object_mut);
    for (_, value) in meta.into_iter().flatten() {
        if value.is_number() || value.is_boolean() {
            *value = value.to_string().into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, contents: impl AsRef<[u8]>) -> Result<Vec<Value>, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(name);
        std::fs::write(&file, contents).unwrap();
        let definitions = read_service_files(&[file])?;
        Ok(definitions.into_iter().map(|found| found.body).collect())
    }

    #[test]
    fn file_gives_its_service_or_an_error() {
        let json =
            r#"{"service": {"name": "web", "check": {"name": "b"}, "checks": [{"name": "a"}]}}"#;
        let hcl = "service {\r\n name = \"web\"\r\n check { name = \"b\" }\r\n checks = [{ name = \"a\" }]\r\n}\r\n";
        let expected =
            [serde_json::json!({"name": "web", "checks": [{"name": "a"}, {"name": "b"}]})];
        let commented = format!("// managed\n{json}");
        for (name, text) in [
            ("web.json", json),
            ("web.hcl", hcl),
            ("web.hcl", &commented),
            ("web", json),
        ] {
            let marked = format!("\u{feff}{text}");
            let wide: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for contents in [text.as_bytes(), marked.as_bytes(), &wide] {
                assert_eq!(read(name, contents).unwrap(), expected, "{name}: {text}");
            }
        }
        for (name, text) in [
            ("web.json", commented),
            ("web.json", format!("[{json}]")),
            ("web.json", json.repeat(2)),
            ("web.hcl", json.repeat(2)),
            ("web.hcl", format!("{hcl}{json}")),
        ] {
            assert!(read(name, &text).unwrap_err().contains(name), "{text}");
        }
    }
}
