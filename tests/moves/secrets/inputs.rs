//! Gives every reader of files, settings and arguments a secret that is damaged, or that belongs elsewhere.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use meridian_tests::{
    installation::{Group, Installation, Machine, Plan},
    pki::Authority,
    ports,
};
use toml::Table;

use super::Search;
use crate::permit;

/// Commands that read the file `BAD`. `CERT` and `KEY` are good files, `NEW` is an unused path, and nothing listens at `CLOSED`.
const FILE_READERS: &[&str] = &[
    "config check BAD",
    "config apply BAD",
    "config set --dry-run gateway.etcd.tls.cert=CERT gateway.etcd.tls.key=BAD",
    "config set --dry-run gateway.etcd.tls.cert=BAD gateway.etcd.tls.key=KEY",
    "config set --dry-run gateway.etcd.tls.client_ca=BAD",
    "config set --dry-run gateway.etcd.tls.client_crl=BAD",
    "config set --dry-run gateway.acl.default_token.file=BAD",
    "config set --dry-run gateway.consul.tokens.file=BAD",
    "config set --dry-run gateway.zookeeper.sasl.users_file=BAD",
    "config set --dry-run gateway.zookeeper.sasl.keytab=BAD",
    "config set --dry-run home.user=root home.password_file=BAD",
    "config set --dry-run tracing.endpoint=https://CLOSED tracing.tls.ca=BAD",
    "credentials app --out NEW --csr BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --issuer-cert CERT --issuer-key BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --issuer-cert BAD --issuer-key KEY",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --client-ca BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --endpoints https://CLOSED --cacert CERT --cert CERT --key BAD",
    "restore --dry-run --from file://NEW --key-file BAD",
    "status --admin CLOSED --admin-token-file BAD",
    "status --admin CLOSED --admin-ca BAD",
    "status --admin CLOSED --admin-ca CERT --admin-cert CERT --admin-key BAD",
    "import consul --from CLOSED --to CLOSED --from-token-file BAD",
    "import consul --from CLOSED --to CLOSED --from-ca CERT --cert CERT --key BAD",
    "import nacos --from CLOSED --to CLOSED --from-login-file BAD",
    "import zookeeper --from CLOSED --to CLOSED --from-auth-file BAD",
    "generate zookeeper-digest BAD",
];

/// Commands that get a secret as the argument `BAD`, where it does not belong.
const ARGUMENT_READERS: &[&str] = &[
    "BAD",
    "config set BAD",
    "config set --dry-run archive.url=BAD",
    "config set --dry-run arbiter.url=BAD",
    "config set --dry-run gateway.etcd.tls.key=BAD",
    "config set --dry-run tracing.endpoint=BAD",
    "config unset BAD",
    "join --dry-run --dir NEW - BAD",
    "join --dry-run --dir NEW --hub=BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --endpoints=BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --archive=BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --arbiter=BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --issuer-cert CERT --issuer-key=BAD",
    "restore --dry-run --from=BAD",
    "status --admin=BAD",
    "import consul --to CLOSED --from=BAD",
    "import nacos --to CLOSED --from=BAD",
    "import zookeeper --to CLOSED --from=BAD",
];

/// Commands that get a password as the argument `BAD`, in place of the name of its file.
const PASSWORD_READERS: &[&str] = &[
    "config set --dry-run home.user=root home.password_file=BAD",
    "config set --dry-run archive.url=file://NEW archive.key_file=BAD",
    "config set --dry-run gateway.acl.default_token.file=BAD",
    "init --dry-run --dir NEW --region us --address 127.0.0.1 --archive file://NEW --archive-key-file BAD",
];

/// The machine's own files that have keys or certificates.
const OWN_FILES: [&str; 4] = ["node.key", "node.crt", "ca.key", "ca.crt"];

struct Inputs<'a> {
    search: Search,
    machine: &'a Machine,
    dir: PathBuf,
    /// The placeholders in the commands, except `BAD`.
    words: Vec<(&'static str, String)>,
}

impl Inputs<'_> {
    async fn run(&mut self, command: &str, bad: &str) -> Result<String> {
        let fill = |word: &str| {
            let mut all = self.words.iter();
            match all.find(|(name, _)| word.contains(name)) {
                Some((name, value)) => word.replace(name, value),
                None => word.replace("BAD", bad),
            }
        };
        let words: Vec<_> = command.split(' ').map(fill).collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let output = self.machine.attempt(&words).await?.output;
        self.search.scan(&format!("`{command}`"), &output);
        Ok(output)
    }

    async fn read_file(&mut self, contents: &str) -> Result<()> {
        let file = self.dir.join("bad.pem");
        fs::write(&file, contents)?;
        for command in FILE_READERS {
            let output = self.run(command, &file.display().to_string()).await?;
            ensure!(!output.contains("--help"), "{command} is wrong: {output}");
        }
        for name in OWN_FILES {
            let own = self.machine.dir.join(name);
            let good = fs::read(&own)?;
            fs::write(&own, contents)?;
            for command in ["doctor", "credentials app --out NEW", "token --site eu"] {
                self.run(command, "").await?;
            }
            fs::write(&own, good)?;
        }
        Ok(())
    }

    /// Gives all settings the same `value` in one file, whose errors are reported together.
    async fn check_all_settings(&mut self, value: &str) -> Result<()> {
        let listed = self.machine.run(&["config", "show", "--defaults"]).await?;
        let words = listed.lines().filter_map(|line| line.split(' ').next());
        let own = ["admin.listen", "admin.token_file", "home.endpoints"];
        let keys = words.filter(|word| word.contains('.')).chain(own);
        let value = toml::Value::from(value);
        let mut text = format!("node.installation = {:?}\n", self.machine.dir);
        text.extend(keys.map(|key| format!("{key} = {value}\n")));
        ensure!(text.parse::<Table>()?.contains_key("archive"), "{listed}");
        let file = self.dir.join("all.toml");
        fs::write(&file, text)?;
        let output = (self.run("config check BAD", &file.display().to_string())).await?;
        ensure!(output.contains("gateway.etcd.tls.key: "), "{output}");
        Ok(())
    }
}

/// Returns what becomes of a PEM file on its way through secret stores, variables and editors.
fn damaged(pem: &str) -> [String; 6] {
    let (first, rest) = pem.split_once('\n').unwrap_or_default();
    [
        pem.replace('\n', " "),
        pem.replace('\n', "\\n"),
        format!("{first}{rest}"),
        format!("{first}\n{}", rest.replacen('\n', "\n\n", 2)),
        pem.replace("PRIVATE KEY", "CERTIFICATE").replace('\n', ""),
        BASE64_STANDARD.encode(pem),
    ]
}

#[tokio::test]
async fn no_error_shows_a_damaged_or_misplaced_secret() -> Result<()> {
    let _permit = permit().await;
    let sites = Installation::start(&Plan::new(&[Group::site("us", 1)])).await?;
    let machine = sites.site("us");
    let identity = Authority::new(sites.dir(), "company")?.issue("server")?;
    let [closed] = ports::free()?;
    let path = |path: &PathBuf| path.display().to_string();
    let mut inputs = Inputs {
        search: Search::default(),
        machine,
        dir: sites.dir().to_owned(),
        words: vec![
            ("CERT", path(&identity.cert)),
            ("KEY", path(&identity.key)),
            ("NEW", path(&sites.dir().join("new"))),
            ("CLOSED", closed.to_string()),
        ],
    };
    inputs.search.add_private_key(&identity.key)?;
    let pem = fs::read_to_string(&identity.key)?;
    let password = inputs.search.mark("the password");
    let printed = machine.run_json(&["token", "--site", "eu"]).await?;
    let token = printed["tokens"][0]["token"].as_str().context("no token")?;
    inputs.search.add_token(token)?;

    for contents in damaged(&pem) {
        inputs.read_file(&contents).await?;
    }
    let with_spaces = format!("\u{feff}\"{password} é\n{password}");
    inputs.read_file(&with_spaces).await?;

    for misplaced in [
        pem.clone(),
        pem.replace('\n', " "),
        token.to_owned(),
        format!("https://root:{password}@{closed}"),
        format!("root:{password}@{closed}"),
        format!("s3://id:a/{password}@bucket?endpoint=http://{closed}"),
        format!("s3://bucket?endpoint=http://{closed}&secret={password}"),
    ] {
        inputs.check_all_settings(&misplaced).await?;
        for command in ARGUMENT_READERS {
            inputs.run(command, &misplaced).await?;
        }
    }
    let wrapped = "join --dry-run --dir NEW site:eu:start BAD";
    inputs.run(wrapped, &token[80..]).await?;
    for command in PASSWORD_READERS {
        let output = inputs.run(command, &password).await?;
        ensure!(output.contains("cannot be read"), "{command}: {output}");
    }
    inputs.search.scan("the log", &machine.log());
    inputs.search.finish()
}
