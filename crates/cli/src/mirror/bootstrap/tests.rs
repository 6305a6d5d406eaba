//! The command line of a bootstrap, and what it says.

use std::fs;

use clap::Parser;
use meridian_keyspace::Revision;
use meridian_mirror::{bootstrap::SnapshotInfo, leases::Hold};

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    options: Options,
}

fn line(words: &str) -> Result<Options, clap::Error> {
    let words = ["meridian"].into_iter().chain(words.split_whitespace());
    Ok(Line::try_parse_from(words)?.options)
}

#[test]
fn members_are_named_with_their_peer_urls() {
    let options =
        line("--config c.toml --member a=http://h:2380,b=https://i:1 --member c=http://j:2");
    let members = options.unwrap().member;
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c"]);
    for wrong in [
        "a",
        "a=h:2380",
        "=http://h:1",
        "a=http://h",
        "../x=http://h:1",
        "..=http://h:1",
    ] {
        let refused = line(&format!("--config c.toml --member {wrong}"))
            .err()
            .unwrap();
        assert!(refused.to_string().contains("peer URL"), "{refused}");
    }
    assert!(line("--config c.toml").is_err(), "a standby has members");
    assert!(line("--config c.toml --member a=http://h:1 --only a").is_err());
    assert!(line("--config c.toml --member a=http://h:1 --snapshot f --fresh").is_err());
}

#[test]
fn it_says_what_to_run_and_where_the_mirror_goes_on() {
    let done = Bootstrapped {
        ready: SnapshotInfo {
            revision: Revision::new(41),
            leases: 3,
            hold: Hold::of_seconds(3600),
            size: 1 << 20,
            sha256: "00ff".to_owned(),
        },
        file: "/s/home.db".into(),
        restored: vec!["/s/a".into()],
        commands: vec![
            Commands {
                member: "a".to_owned(),
                restore: None,
                start: "etcd --name=a".to_owned(),
            },
            Commands {
                member: "b".to_owned(),
                restore: Some("etcdutl snapshot restore".to_owned()),
                start: "etcd --name=b".to_owned(),
            },
        ],
    };
    let told = told(&done, Path::new("standby.toml"), "mirror.standby.endpoints");
    for part in [
        "revision 41, 1.00 MiB, 3 leases with 1h on top",
        "restored: /s/a",
        "on the machine of a:\n  etcd --name=a\non the machine of b:\n  etcdutl snapshot restore",
        "meridian run --config standby.toml",
        "copy /s/home.db (sha256 00ff) to each machine",
        "from revision 42",
    ] {
        assert!(told.contains(part), "{part} is not in:\n{told}");
    }
}

#[test]
fn the_token_is_another_for_each_cluster_that_may_be_the_others_home() {
    let root = tempfile::tempdir().unwrap();
    let (from, examples) = (
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../conf/examples"),
        root.path().join("conf/examples"),
    );
    fs::create_dir_all(&examples).unwrap();
    // Only that they can be read counts here.
    for region in ["us", "eu"] {
        let pki = root.path().join(".meridian/pki");
        fs::create_dir_all(pki.join(region)).unwrap();
        fs::write(pki.join("ca.crt"), "").unwrap();
        fs::write(pki.join(region).join("hub-1.crt"), "").unwrap();
        fs::write(pki.join(region).join("hub-1.key"), "").unwrap();
    }
    let token = |file: &str, words: &str| {
        let path = examples.join(file);
        fs::copy(from.join(file), &path).unwrap();
        let conf = meridian_conf::load(&path).unwrap();
        let options = line(&format!("--config c.toml --member a=http://h:1 {words}"));
        wanted(&options.unwrap(), &Target::of(&conf).unwrap()).token
    };
    assert_eq!(token("site-us.toml", ""), "meridian-us");
    assert_eq!(token("site-eu.toml", ""), "meridian-eu");
    assert_eq!(token("standby.toml", ""), "meridian-ap-us-to-ap");
    assert_eq!(token("site-us.toml", "--initial-cluster-token t"), "t");
}
