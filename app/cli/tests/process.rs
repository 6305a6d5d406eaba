//! Runs the binary as scripts and service managers do: exit codes, error messages and signals. Needs no etcd.
#![expect(clippy::unwrap_used, reason = "tests panic on failure")]

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, ChildStdout, Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

fn meridian() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
    command.process_group(meridian_testkit::process::server_group().unwrap());
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("MERIDIAN") {
            command.env_remove(variable);
        }
    }
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[track_caller]
fn check(output: &Output, code: i32, stderr: &[&str]) {
    let shown = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{shown}");
    for expected in stderr {
        assert!(shown.contains(expected), "{expected:?} is not in\n{shown}");
    }
}

fn config_without_home(dir: &TempDir, etcd: &str, admin: &str) -> std::path::PathBuf {
    let file = dir.path().join("gateway.toml");
    let text = format!(
        "[node]\nname = \"gw\"\nregion = \"eu\"\n[home]\nendpoints = \"http://127.0.0.1:1\"\n\
         [gateway.etcd]\nlisten = \"{etcd}\"\n[admin]\nlisten = \"{admin}\"\n"
    );
    fs::write(&file, text).unwrap();
    file
}

#[test]
fn invalid_configuration_exits_with_2_and_lists_every_problem() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("gateway.toml");
    fs::write(&file, "[node]\nregion = 5\n[gatway]\n").unwrap();
    let expected = [
        "node.region: is a number",
        "home: is missing; add [home] with the endpoints",
        "gatway: is not a known key",
    ];
    for args in [vec!["run", "--config"], vec!["config", "check"]] {
        let output = meridian().args(args).arg(&file).output().unwrap();
        check(&output, 2, &expected);
        assert!(output.stdout.is_empty());
    }
    let output = meridian()
        .args(["run", "--config", "/nowhere.toml"])
        .output()
        .unwrap();
    check(&output, 2, &["/nowhere.toml: cannot be read"]);
}

#[test]
fn former_names_are_refused_with_the_present_ones() {
    let dir = TempDir::new().unwrap();
    let file = config_without_home(&dir, "127.0.0.1:0", "127.0.0.1:0");
    let renamed = "gateway.consul.acl: has been renamed; use gateway.acl";
    let mut command = meridian();
    command.args(["config", "check"]).arg(&file);
    command.env("MERIDIAN__GATEWAY__CONSUL__ACL__DEFAULT_POLICY", "deny");
    check(&command.output().unwrap(), 2, &[renamed]);

    let table = "[gateway.consul.acl]\n";
    fs::write(&file, fs::read_to_string(&file).unwrap() + table).unwrap();
    let output = meridian().args(["run", "--config"]).arg(&file).output();
    check(&output.unwrap(), 2, &[renamed]);

    for (arguments, present) in [
        (
            "config set gateway.consul.acl.default_policy=deny",
            "use gateway.acl.default_policy",
        ),
        ("remove eu/eu-1 --revoke-clients", "--stolen"),
        ("pod --name a --uid b --values c", "--component"),
    ] {
        let mut command = meridian();
        command.args(arguments.split(' '));
        command.env("MERIDIAN_DIR", dir.path());
        check(&command.output().unwrap(), 2, &[present]);
    }
}

#[test]
fn certificates_are_validated_before_binding() {
    let dir = TempDir::new().unwrap();
    let file = config_without_home(&dir, "127.0.0.1:0", "127.0.0.1:0");
    let tls = "[gateway.etcd.tls]\ncert = \"gateway.toml\"\nkey = \"gateway.toml\"\n";
    fs::write(&file, fs::read_to_string(&file).unwrap() + tls).unwrap();
    let output = meridian()
        .args(["run", "--config"])
        .arg(&file)
        .output()
        .unwrap();
    check(
        &output,
        2,
        &["gateway.etcd.tls: ", "contains no certificate"],
    );
}

#[test]
fn busy_port_exits_with_1_and_prints_one_line() {
    let dir = TempDir::new().unwrap();
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = holder.local_addr().unwrap().to_string();
    let line = format!("gateway.etcd.listen: {taken}: address already in use");
    let file = config_without_home(&dir, &taken, "127.0.0.1:0");
    let output = meridian()
        .args(["run", "--config"])
        .arg(&file)
        .output()
        .unwrap();
    check(&output, 1, &[&line]);

    let output = meridian()
        .args([
            "dev",
            "--us-listen",
            &taken,
            "--eu-listen",
            "127.0.0.1:0",
            "--dir",
        ])
        .arg(dir.path().join("dev"))
        .output()
        .unwrap();
    check(
        &output,
        1,
        &[&format!("--us-listen: {taken}: address already in use")],
    );
    assert_eq!(text(&output.stderr).lines().count(), 1);
}

#[test]
fn systemd_is_notified_of_the_state_and_of_the_stop() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut messages = std::iter::from_fn(|| {
        let mut buffer = [0; 4096];
        let length = socket.recv(&mut buffer).ok()?;
        Some(text(&buffer[..length]))
    });
    let mut command = meridian();
    command
        .args(["run", "--config"])
        .arg(config_without_home(&dir, "127.0.0.1:0", "127.0.0.1:0"));
    let mut child = command
        .env("NOTIFY_SOCKET", &path)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let first = messages.next();
    signal(&child, Signal::TERM);
    let stopping = messages.any(|message| message.starts_with("STOPPING=1"));
    assert!(child.wait().unwrap().success() && stopping);
    assert!(first.unwrap().starts_with("STATUS=not ready: "));
}

#[test]
fn unwritable_directory_exits_with_1() {
    let output = dev(Path::new("/proc/nothing")).output().unwrap();
    check(&output, 1, &["--dir: ", "/proc/nothing"]);
    assert_eq!(
        text(&output.stderr).lines().count(),
        1,
        "{}",
        text(&output.stderr)
    );
}

#[test]
fn status_of_an_unreachable_node_exits_with_1() {
    let output = meridian()
        .args(["status", "--admin", "http://127.0.0.1:1"])
        .output()
        .unwrap();
    check(
        &output,
        1,
        &["cannot query http://127.0.0.1:1; check that the node is running"],
    );
}

#[test]
fn text_from_other_nodes_cannot_control_the_terminal() {
    let hostile = "\x1b[2J\r\u{9b}\u{202e}marker";
    let status = serde_json::json!({
            "node": hostile, "problems": [{"code": hostile, "text": hostile, "fix": hostile}], "version": "1", "uptime_seconds": 0,
    })
    .to_string();
    for (command, code, body) in [
        ("status", 200, &*status),
        ("status --details", 200, &status),
        ("status", 500, hostile),
        ("lost-writes", 400, hostile),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let admin = format!("--admin=http://{}", listener.local_addr().unwrap());
        let response = format!(
            "HTTP/1.1 {code} X\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream)
                .lines()
                .map(Result::unwrap)
                .find(String::is_empty);
            stream.write_all(response.as_bytes()).unwrap();
        });
        let output = meridian()
            .args(command.split(' '))
            .arg(admin)
            .output()
            .unwrap();
        let shown = text(&[output.stdout, output.stderr].concat());
        assert!(shown.contains(" [2J   marker"), "{command}: {shown:?}");
    }
}

fn dev(dir: &Path) -> Command {
    let mut command = meridian();
    let ports = ["--us-listen", "127.0.0.1:0", "--eu-listen", "127.0.0.1:0"];
    command
        .arg("dev")
        .args(ports)
        .args(["--rtt", "10ms", "--home-lease=30s", "--dir"])
        .arg(dir);
    command
}

/// Reads lines up to one that begins with `start`.
fn read_until(stdout: &mut BufReader<ChildStdout>, start: &str) -> Option<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if stdout.read_line(&mut line).unwrap() == 0 {
            return None;
        }
        lines.push(line.trim_end().to_owned());
        if line.starts_with(start) {
            return Some(lines);
        }
    }
}

/// Repeats the command until its output contains all of `expected`.
fn wait_for_output(arguments: &[&str], expected: &[&str]) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = meridian().args(arguments).output().unwrap();
        let page = text(&output.stdout);
        if expected.iter().all(|expected| page.contains(expected)) {
            return check(&output, 0, &[]);
        }
        assert!(Instant::now() < deadline, "{page}{}", text(&output.stderr));
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
}

struct Dev {
    child: Child,
    stdout: BufReader<ChildStdout>,
    lines: Vec<String>,
}

impl Dev {
    fn start(dir: &Path) -> Self {
        let mut child = dev(dir)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let Some(lines) = read_until(&mut stdout, "us: revision ") else {
            panic!("exited at startup: {:?}", child.wait_with_output());
        };
        Self {
            child,
            stdout,
            lines,
        }
    }

    fn admin(&self, region: &str) -> String {
        let start = format!("  {region} ");
        let row = self.lines.iter().find(|line| line.starts_with(&start));
        row.unwrap().split_whitespace().nth(2).unwrap().to_owned()
    }

    fn stop(self) {
        let Self {
            mut child,
            mut stdout,
            lines: _,
        } = self;
        signal(&child, Signal::INT);
        let mut rest = String::new();
        stdout.read_to_string(&mut rest).unwrap();
        assert!(rest.contains("shutting down"), "{rest}");
        let mut errors = String::new();
        let mut stderr = child.stderr.take().unwrap();
        stderr.read_to_string(&mut errors).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(0), "{errors}");
        assert!(!errors.contains("ERROR"), "{errors}");
    }
}

#[test]
fn dev_runs_three_sites_and_any_hub_passes_a_move_on() {
    let dir = TempDir::new().unwrap();
    let dev = Dev::start(dir.path());
    let gateway = dev.admin("eu");
    wait_for_output(
        &["status", "--admin", &gateway],
        &[
            "automatically and without losing",
            "\nap/dev-ap ",
            "\neu/hub ",
            "\nus/hub ",
        ],
    );
    let refused = meridian()
        .args(["move", "pause", "--admin", &gateway])
        .output();
    check(&refused.unwrap(), 1, &["use a machine of a site"]);
    let printed = dev.lines.iter().find(|line| line.contains("switchover"));
    let us = printed.unwrap().rsplit(' ').next().unwrap();
    for to in ["eu", "ap"] {
        wait_for_output(
            &[
                "move",
                "switchover",
                "--to",
                to,
                "--max-pause=30s",
                "--admin",
                us,
            ],
            &["is now the home"],
        );
    }
    wait_for_output(
        &["lost-writes", "--machine=eu/hub", "--admin", us],
        &["0 revisions are lost"],
    );
    let refused = meridian()
        .args(["lost-writes", "--machine=eu/other", "--admin", us])
        .output();
    check(
        &refused.unwrap(),
        1,
        &["eu/other, which this machine cannot reach"],
    );
    dev.stop();
}

#[test]
fn a_mirror_is_checked_before_anything_starts() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("mirror.toml");
    fs::write(dir.path().join("password"), "\n").unwrap();
    let config = "[node]\nname = \"m\"\nregion = \"ap\"\n[home]\nendpoints = \"http://127.0.0.1:1\"\n\
                  [mirror]\nname = \"us-to-ap\"\n[mirror.standby]\nendpoints = \"http://127.0.0.1:1\"\n\
                  user = \"root\"\npassword_file = \"password\"\n";
    fs::write(&file, config).unwrap();
    let output = meridian().args(["run", "--config"]).arg(&file).output();
    let expected = "mirror.standby.password_file: ";
    check(&output.unwrap(), 2, &[expected, "is empty; use a file"]);
}

#[test]
fn offline_commands_print_one_json_document() {
    let dir = TempDir::new().unwrap();
    config_without_home(&dir, "127.0.0.1:0", "127.0.0.1:0");
    fs::write(dir.path().join("login"), "user:password").unwrap();
    for (command, code, field) in [
        ("--output json config check gateway.toml", 0, "/node/region"),
        (
            "generate zookeeper-digest login --output json",
            0,
            "/super_digest",
        ),
        ("doctor --config login --output json", 2, "/findings/0/fix"),
    ] {
        let output = meridian()
            .current_dir(&dir)
            .args(command.split(' '))
            .output()
            .unwrap();
        check(&output, code, &[]);
        let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(
            document
                .pointer(field)
                .is_some_and(|value| value.is_string()),
            "{command}: {document}"
        );
    }
}
