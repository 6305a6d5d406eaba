//! Members and commands.

use super::*;

fn member(text: &str) -> Member {
    text.parse().unwrap()
}

#[test]
fn commands_are_whole_and_quoted() {
    let members = [
        member("a=http://10.0.0.1:2380"),
        member("b=http://10.0.0.2:2380"),
    ];
    let here = LocalMembers {
        data_dir: "/var/lib/my etcd".into(),
        only: vec!["a".to_owned()],
    };
    let layout = Layout {
        members: &members,
        here: Some(&here),
        token: "t",
        client_urls: &[],
    };
    layout.check().unwrap();
    let local: Vec<PathBuf> = layout.local().map(|(_, dir)| dir).collect();
    assert_eq!(local, [PathBuf::from("/var/lib/my etcd/a")]);
    let commands = layout.commands(Path::new("etcdutl"), Path::new("/s/f.db"), &local, 7);
    assert_eq!(commands[0].restore, None);
    assert_eq!(
        commands[1].restore.as_deref().unwrap(),
        "etcdutl snapshot restore /s/f.db --name b \
         --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 \
         --initial-cluster-token t --initial-advertise-peer-urls http://10.0.0.2:2380 \
         --data-dir '/var/lib/my etcd/b'"
    );
    let start = &commands[0].start;
    assert!(
        start.starts_with("etcd --name=a '--data-dir=/var/lib/my etcd/a'"),
        "{start}"
    );
    assert!(
        start.ends_with("--max-request-bytes=1576960 --quota-backend-bytes=7"),
        "{start}"
    );
    assert!(
        start.contains("--listen-client-urls=http://10.0.0.1:2379"),
        "{start}"
    );
}

#[test]
fn members_that_collide_or_are_unknown_are_refused() {
    let layout = |members, here| Layout {
        members,
        here,
        token: "t",
        client_urls: &[],
    };
    assert_eq!(layout(&[], None).check(), Err(MemberError::None));
    let twice = [member("a=http://h:1"), member("b=http://h:1")];
    assert_eq!(
        layout(&twice, None).check(),
        Err(MemberError::Duplicate("b".into()))
    );
    let here = LocalMembers {
        data_dir: "d".into(),
        only: vec!["x".to_owned()],
    };
    let one = [member("a=http://h:1")];
    let unknown = layout(&one, Some(&here)).check();
    assert_eq!(unknown, Err(MemberError::Unknown("x".into())));
}

#[test]
fn members_listen_on_addresses_and_are_told_where_certificates_go() {
    let members = [member("a=https://etcd-1.ap.example.org:2380")];
    let layout = Layout {
        members: &members,
        here: None,
        token: "t",
        client_urls: &["http://localhost:2379".to_owned()],
    };
    let commands = layout.commands(Path::new("etcdutl"), Path::new("f.db"), &[], 7);
    let start = &commands[0].start;
    for part in [
        "--listen-peer-urls=https://0.0.0.0:2380 ",
        "--initial-advertise-peer-urls=https://etcd-1.ap.example.org:2380 ",
        "--listen-client-urls=http://localhost:2379 ",
        "--peer-cert-file=PEER.crt",
    ] {
        assert!(start.contains(part), "{part} is not in {start}");
    }
    assert!(!start.contains(" --cert-file"), "{start}");
    assert_eq!(listen("http://[::1]:2380"), "http://[::1]:2380");
}
