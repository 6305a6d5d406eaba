//! The releases of the other languages that the tests need. Debian's are too old, so setup does not install those.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use super::{conda_install, go};
use crate::process;

/// A compiler, runtime or build tool that the user must install.
pub(crate) struct Language {
    name: &'static str,
    version_min: &'static str,
    home_page: &'static str,
    print_version: fn() -> Result<String>,
}

pub(super) const GO: Language = Language {
    name: "Go",
    version_min: "1.27",
    home_page: "https://go.dev/dl/",
    print_version: || process::output(go(Path::new("/"))?.arg("version")),
};

pub(super) const JAVA: Language = Language {
    name: "Java",
    version_min: "25",
    home_page: "https://adoptium.net/",
    print_version: || process::output(Command::new("javac").arg("--version")),
};

pub(super) const MAVEN: Language = Language {
    name: "Maven",
    version_min: "3.10",
    home_page: "https://maven.apache.org/",
    print_version: || process::output(Command::new("mvn").args(["--batch-mode", "--version"])),
};

pub(crate) const NODE: Language = Language {
    name: "Node.js",
    version_min: "26",
    home_page: "https://nodejs.org/",
    print_version: || process::output(Command::new("node").arg("--version")),
};

impl Language {
    /// Fails if the language is missing or too old. The error says where to get it.
    pub(crate) fn require(&self) -> Result<()> {
        let problem = match (self.print_version)() {
            Ok(text) if self.accepts(&text) => return Ok(()),
            Ok(text) => format!("this machine has {}", text.lines().next().unwrap_or("none")),
            Err(error) => format!("{error:#}"),
        };
        bail!(
            "the tests need {} {} or later, but {problem}. Install it from {}, and put it in PATH",
            self.name,
            self.version_min,
            self.home_page
        )
    }

    fn accepts(&self, printed: &str) -> bool {
        first_version(printed) >= first_version(self.version_min)
    }
}

/// Returns the numbers of the first version in `text`, such as `[1, 27]` for `go1.27rc1`.
fn first_version(text: &str) -> Vec<u32> {
    let from_first_digit = text.trim_start_matches(|c: char| !c.is_ascii_digit());
    let version = from_first_digit
        .split(|c: char| !c.is_ascii_digit() && c != '.')
        .next()
        .unwrap_or_default();
    version
        .split('.')
        .map_while(|number| number.parse().ok())
        .collect()
}

/// Returns the Python of `.python-version`. If it is not in PATH, installs conda-forge's into `tools`.
pub(super) fn python(tools: &Path) -> Result<PathBuf> {
    let version = include_str!("../../../.python-version").trim();
    let name = format!("python{version}");
    // Debian's Python lacks `ensurepip` until its `venv` package is installed.
    if process::output(Command::new(&name).args(["-c", "import ensurepip, venv"])).is_ok() {
        return Ok(name.into());
    }
    let prefix = tools.join(&name);
    let program = prefix.join("bin").join(&name);
    if !program.is_file() {
        conda_install(&prefix, &format!("python={version}"))
            .with_context(|| format!("put {name}, with its module venv, in PATH"))?;
    }
    Ok(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for (language, printed, is_enough) in [
            (GO, "go version go1.9.7 linux/amd64", false),
            (GO, "go version go1.26.8 linux/amd64", false),
            (GO, "go version go1.27 linux/arm64", true),
            (GO, "go version go1.27rc1 linux/amd64", true),
            (GO, "go version devel go1.28-0a1b2c linux/amd64", true),
            (GO, "", false),
            (JAVA, "javac 17.0.16", false),
            (JAVA, "javac 25", true),
            (MAVEN, "Apache Maven 3.9.16\nJava version: 25.0.3", false),
            (MAVEN, "Apache Maven 3.10.3 (4234abdc)", true),
            (NODE, "v18.20.4", false),
            (NODE, "v26.15.1", true),
        ] {
            assert_eq!(language.accepts(printed), is_enough, "{printed}");
        }
    }
}
