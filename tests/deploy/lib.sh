# Shared by the scripts that `cargo xtask test-dist` runs. It sets ARTIFACTS and VERSION.
set -eEuo pipefail
repo=$PWD
arch=$(dpkg --print-architecture)
for tools in "$repo"/.meridian/tools/etcd-*; do PATH=$tools:$PATH; done

fail() { echo "FAILED: $*" >&2; exit 1; }
step() { echo "$(basename "$0" .sh): $*"; }
need() { hash "$@" || fail "docs/releasing.md lists the programs to install"; }
same() { [ "$1" = "$2" ] || fail "line ${BASH_LINENO[0]}: expected '$2', got '$1'"; }
# `set -e` ignores a command that starts with `!`.
not() { ! "$@" || fail "line ${BASH_LINENO[0]}: succeeded: $*"; }

# prints PATTERN COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -Eq -- "$1" <<<"$output" || { echo "no '$1' in: $output" >&2; return 1; }
}

eventually() {
    local deadline=$((SECONDS + 180)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "timed out: $*: $output"
        sleep 0.5
    done
}

# Runs the script again in new namespaces, so that no process, mount or port outlives it. Continues in an
# empty directory.
enter_namespaces() {
    [ $$ = 1 ] || exec unshare --net --mount --pid --fork --kill-child --mount-proc bash "$0"
    ip link set lo up
    mount -t tmpfs -o mode=755 tmpfs /run
    mkdir -p /run/test /run/meridian
    cd /run/test
    trap 'echo "FAILED: line $LINENO: $BASH_COMMAND" >&2' ERR
    trap '[ $? = 0 ] || explain_failure; clean_up' EXIT
    trap 'exit 130' INT TERM
}

# Like `enter_namespaces`, with the released binary on PATH.
isolate() {
    enter_namespaces
    (cd "$ARTIFACTS" && sha256sum --check --quiet SHA256SUMS)
    tar -xf "$ARTIFACTS/meridian-$VERSION-linux-$arch.tar.gz"
    PATH=$PWD/bin:$PATH
}

explain_failure() { show_logs; }
show_logs() { find /run/test -maxdepth 3 -name "*.log" ! -name "*etcd*" -exec tail -vn 12 {} +; }
clean_up() { :; }

# Starts the sites `us` and `eu` of the quickstart, and exports a client's credentials.
start_regions() {
    cp -r "$repo/deploy" .
    meridian init --region us --dir us --address 127.0.1.1 >/dev/null
    meridian run --dir us &>us.log &
    meridian token --dir us --site eu | grep -o 'site:eu:.*' | meridian join - --dir eu --address 127.0.2.1 >/dev/null
    meridian run --dir eu &>eu.log &
    for address in 127.0.{1,2}.1; do
        eventually curl -fsS "http://$address:19379/readyz"
    done
    meridian credentials alice --dir us >/dev/null
    source alice/env
}

switch_to_eu() {
    eventually meridian move switchover --to eu --admin 127.0.1.1:19379 --dry-run
    meridian move switchover --to eu --admin 127.0.1.1:19379
}

# Unpacks the image of one architecture into the runtime bundle `bundle`. Both tools verify the digests.
unpack_image() {
    skopeo --insecure-policy --override-arch "$1" copy -q "oci-archive:$ARTIFACTS/meridian-$VERSION.oci.tar" oci:image:test
    rm -rf bundle
    umoci unpack --image image:test bundle
}
