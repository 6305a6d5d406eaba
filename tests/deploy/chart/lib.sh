# What the steps of chart.sh share. The first argument of most functions is a region.

page=$repo/docs/kubernetes.md
version=$(sed -n 's/^version: //p' "$repo/deploy/helm/meridian/Chart.yaml")
chart=meridian-$version.tgz
repository=registry.example.org/meridian
site=app.kubernetes.io/component=site

# Starts the clusters, and creates the images and the files that the page names.
prepare_test() {
    for region in us eu ap; do start_cluster $region; done
    if [ -v ARTIFACTS ]; then
        need skopeo umoci
        cp "$ARTIFACTS/$chart" .
        unpack_image "$arch"
        mkdir "images/${repository%/*}"
        mv bundle "images/$repository:$version"
    else
        helm package "$repo/deploy/helm/meridian" &>package.log
        ln -s "$MERIDIAN_BIN" meridian
        build_image "$repository:$version" '["meridian", "run"]' ./meridian etcd etcdutl
    fi
    ln -s "meridian:$version" "images/$repository:next"
    # Its node starts and serves clients, but its etcd only reports a version.
    build_image $repository:bad '["meridian", "run"]' bash "images/$repository:next/rootfs/usr/bin/"{meridian,etcdutl}
    printf '#!/usr/bin/bash\n[ "$1" = --version ] && echo "%s"\n' "$(etcd --version)" >"images/$repository:bad/rootfs/usr/bin/etcd"
    chmod +x "images/$repository:bad/rootfs/usr/bin/etcd"
    build_image tools '["sleep", "infinity"]' bash curl rm sleep test timeout touch etcdctl load
    write_documented_files
    openssl rand -hex 32 >archive.key
    openssl rand -hex 16 >tokens.txt
    start_bucket
    for region in us eu ap; do restrict_cluster $region; done
}

# A pod that does not start has no log, so this also shows what each cluster has done last.
explain_failure() {
    show_logs
    local config
    for config in /run/test/*/kubeconfig; do
        echo "==> $config <=="
        kubectl --kubeconfig "$config" --request-timeout 5s get pods,persistentvolumeclaims --output wide || continue
        kubectl --kubeconfig "$config" --request-timeout 5s events | tail -n 25 || true
    done
}

# Creates the files of values that the page shows.
write_documented_files() {
    awk '/^```/ {file = ""} /^# [a-z]+\.yaml/ {file = $2; sub(":", "", file)} file {print >file}' "$page"
}

restrict_cluster() {
    wait_for_cluster "$1"
    k "$1" label namespace default pod-security.kubernetes.io/{enforce,warn}=restricted >/dev/null
}

# documented HEADING [NUMBER]: runs a block of commands from that section of the page.
documented() {
    local commands
    commands=$(awk -v heading="## $1" -v wanted="${2:-1}" '/^## / {here = $0 == heading} /^```/ {on = 0} on
        here && /^```sh/ {on = ++count == wanted}' "$page")
    bash -euo pipefail -c "${commands:?}" >>commands.log
}

# omits PATTERN COMMAND...: the command must succeed.
omits() {
    local output
    output=$("${@:2}") && ! grep -E -- "$1" <<<"$output"
}

k() { kubectl --context "$@"; }
field() { k "$1" get "$2" --output "jsonpath={$3}"; }
upgrade() { helm --kube-context "$1" upgrade meridian "$chart" --reset-then-reuse-values "${@:2}" >/dev/null; }
has_event() { prints "$2" k "$1" events --types Warning; }
has_pods() { same "$(k "$1" get pods --selector $site --output 'jsonpath={..containerStatuses[0].ready}')" "$2"; }
site_uids() { k "$1" get pods --selector $site --output 'jsonpath={.items[*].metadata.uid}'; }

at() { k "$1" exec meridian-0 -- meridian "${@:2}"; }
is_home() { same "$(at "$1" status --json | jq -r .overview.home)" "$1"; }
wait_until_protected() { eventually prints 'automatically and without losing' at us status; }
make_home() { (is_home "$1" 2>/dev/null) || at "$1" move switchover --to "$1" >/dev/null; wait_until_protected; }

# uids REGION OBJECTS...: prints one line for each of the objects that exists.
uids() { k "$1" get "${@:2}" --ignore-not-found --no-headers --output custom-columns=:.metadata.uid; }

# replace REGION OBJECTS...: deletes objects that a controller may create again, and waits until the old objects are gone.
# kubectl's own wait never ends if a successor with the same name appears before that wait has begun to watch.
replace() {
    local old
    old=$(uids "$@")
    k "$1" delete "${@:2}" --wait=false >/dev/null
    [ -z "$old" ] || eventually omits "$old" uids "$@"
}

delete_volumes() { replace "$1" persistentvolumeclaims,pods --selector $site; }

create_archive_secrets() {
    k "$1" create secret generic archive --from-file archive.key >/dev/null
    k "$1" create secret generic consul --from-file tokens.txt >/dev/null
    k "$1" create secret generic bucket --from-env-file bucket.env >/dev/null
}

start_client() {
    k "$1" create --filename "$repo/tests/deploy/chart/client.yaml" >/dev/null
    k "$1" wait pod/client --for condition=Ready --timeout 3m >/dev/null
}
client() { k "$1" exec client -- "${@:2}"; }

# under_load TITLE COMMAND...: runs the command while load.go runs in the regions in CLIENTS.
# Unless IS_OUTAGE is set, the change is a routine one, and `check_routine_changes` reports it if a write fails.
under_load() {
    step "$1"
    local name
    local -A loads
    for name in ${CLIENTS:-us eu ap}; do
        client "$name" rm -f /tmp/{started,stop}
        client "$name" load "load/$EPOCHSECONDS/$name/" >"load-$name" 2>>"load-$name.log" &
        loads[$name]=$!
        eventually client "$name" test -e /tmp/started
    done
    "${@:2}"
    for name in ${CLIENTS:-us eu ap}; do
        client "$name" touch /tmp/stop
        wait "${loads[$name]}"
        echo "  $name: $(<"load-$name")"
        if [ ! -v IS_OUTAGE ] && ! grep -q ', 0 failed' "load-$name"; then
            failed_changes+=("$1, in $name")
        fi
    done
}

failed_changes=()

# This comes last, so that one run measures all changes.
check_routine_changes() {
    ((${#failed_changes[@]} == 0)) || fail "routine changes have failed writes: $(printf '%s; ' "${failed_changes[@]}")"
    step "no routine change has failed a write"
}
