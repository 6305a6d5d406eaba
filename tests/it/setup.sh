# Runs the scenario $1 in the current directory, with its own network. All processes end with the script.
set -euo pipefail
shopt -s inherit_errexit
# An ordinary user who appeared as root would take root's socket directory, /tmp/meridian-0.
[ $$ = 1 ] || exec unshare --map-current-user --keep-caps --net --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
ip link set lo up
docs=$(dirname "$0")/../../docs
trap '[ $? = 0 ] || tail -vn 25 ./*.log' EXIT

# prints TEXT COMMAND...: the command succeeds and prints TEXT.
prints() { "${@:2}" >out 2>&1 && grep -qF -- "$1" out || { echo "expected '$1' from ${*:2}, got: $(<out)"; return 1; }; }
# refuses TEXT COMMAND...: the command fails and prints TEXT.
refuses() { ! "${@:2}" >out 2>&1 && grep -qF -- "$1" out || { echo "expected the error '$1' from ${*:2}, got: $(<out)"; return 1; }; }
# lacks TEXT PATH...: all files can be read, and none has TEXT.
lacks() { finds_nothing -rF -- "$@"; }
# finds_nothing ARGUMENTS...: grep can read all files, and selects no line.
finds_nothing() {
    local status=0
    grep "$@" || status=$?
    [ $status = 1 ]
}
eventually() {
    local end=$((SECONDS + 180))
    until "$@" >last; do
        ((SECONDS < end)) || { cat last; return 1; }
        sleep 0.2
    done
}

# page FILE [HEADING]: runs the page's shell blocks up to HEADING. "On `NAME`:" selects the machine.
page() {
    local line in_block=
    while IFS= read -u 3 line; do
        case $in_block$line in
        "## ${2:-}") break ;;
        'On `'*'`:') line=${line#*\`}; on "${line%\`:}" ;;
        '```sh') in_block=+ ;;
        '+```') in_block= ;;
        +*)
            echo "$SECONDS s: $line"
            case $line in
            *'# repeat until it prints: '*) eventually prints "${line#*prints: }" eval "$line" ;;
            *'# prints: '*) prints "${line#*prints: }" eval "$line" ;;
            *) eval "$line" ;;
            esac
            ;;
        esac
    done 3<"$docs/$1"
}
# section FILE HEADING: runs the shell blocks of one section.
section() { sed -n "/^## $2\$/,/^## /p" "$docs/$1" >section.md && docs=. page section.md; }

# A machine is a directory and a loopback address. These functions stand in for its host name, its address, its
# service manager, and for pasting the next token.
declare -A address=() pid=()
on() {
    machine=$1
    : "${address[$1]:=127.0.$((${#address[@]} + 1)).1}"
    export MERIDIAN_DIR=$PWD/$1
}
systemctl() {
    command meridian run &>>"$machine.log" &
    pid[$machine]=$!
}
sudo() { sudo_on_machine "$@"; }
sudo_on_machine() {
    case "$1 $2" in
    'meridian token') "$@" | grep -o '[a-z]*:[a-z]*:.*' >>tokens ;;
    'meridian join')
        head -n 1 tokens | meridian join --name "$machine" --address "${address[$machine]}" || return
        sed -i 1d tokens
        ;;
    'meridian init') "$@" --name "$machine" --address "${address[$machine]}" ;;
    *) "$@" ;;
    esac
}
anonymous() { env --unset=ETCDCTL_{ENDPOINTS,CACERT,CERT,KEY} etcdctl --command-timeout 1s --dial-timeout 1s "$@"; }
# http PATH: gets a page from the current machine's admin port.
http() { { printf 'GET /%s HTTP/1.0\r\nHost: localhost\r\n\r\n' "$1" >&0; cat; } <>"/dev/tcp/${address[$machine]}/19379"; }
has_ended() { ! kill -0 "${pid[$1]}" 2>/dev/null; }
lists() { meridian status >out && grep -qE "^$1" out; }
shows() { meridian status >out || true; grep -qF -- "$1" out; }
hides() { shows MACHINE && lacks "$1" out; }
is_protected() { prints 'automatically and without losing' meridian status; }

quickstart() { page quickstart.md; }

readme() {
    cargo() {
        while [ "$1" != -- ]; do shift; done
        # The background shell truncates the log only later, so the wait could find the line of the previous start.
        rm -f dev.log
        meridian "${@:2}" &>dev.log &
        pid[dev]=$!
        eventually grep -q 'Press Ctrl-C' dev.log
    }
    page ../README.md 'Run it in three regions' <<<y
    prints 'Using `meridian dev`' meridian status
    refuses 'no change of these keys' meridian undo --prefix other/ --revision last
    kill "${pid[dev]}"; wait "${pid[dev]}"
    refuses 'cannot query' meridian status
    lacks 'meridian dev' out

    echo "$SECONDS s: the commands find dev on any port, but prefer a node that is named or is the machine's own"
    cargo -- dev --us-listen 127.0.0.1:0 --eu-listen 127.0.0.1:0
    prints dev-us meridian status --details
    refuses 'cannot query' meridian status --dir elsewhere
    printf 'node = { name = "own", region = "us" }\nhome.endpoints = "http://127.0.0.1:1"\n[gateway.etcd]\n' >own.toml
    meridian run --config own.toml &>own.log &
    pid[own]=$!
    eventually prints us/own meridian status
    lose dev own

    meridian() {
        local MERIDIAN_DIR=$PWD/$machine
        case $1 in
        init | join | token) (unset -f meridian && sudo meridian "$@") ;;
        *) command meridian "$@" ;;
        esac
    }
    section ../README.md 'Run it in three regions'
}

install() {
    page install.md 'The service'
    on sa-1; rm tokens
    eventually has_ended sa-1
    refuses 'was removed' meridian run
    local first=${pid[eu-1]} hub=(--cacert eu-1/ca.crt --cert eu-1/node.crt --key eu-1/node.key)

    echo "$SECONDS s: only clients reach a gateway, and only hubs reach etcd"
    prints hello anonymous --endpoints "https://${address[eu-1]}:7381" "${hub[@]}" get greeting
    refuses Error anonymous --endpoints "$ETCDCTL_ENDPOINTS" "${hub[@]}" get greeting
    for other in app/client ap-1/node sa-1/node; do
        refuses Error anonymous --endpoints "https://${address[eu-1]}:7381" --cacert app/ca.crt --cert $other.crt --key $other.key get greeting
    done
    on ap-1
    refuses 'only a machine with the role site' meridian token --site ap
    refuses 'only a machine with the role site' meridian remove eu/eu-1
    eventually prints 'meridian_ready{' http metrics
    eventually prints '200 OK' http readyz
    prints witness meridian status

    echo "$SECONDS s: the verdict depends on the witness"
    on eu-1; eventually lists 'ap/ap-1 +witness .* ready'
    kill -9 "${pid[ap-1]}"
    on eu-1; eventually prints 'the arbiter lacks a member' meridian status
    on ap-1; systemctl
    on eu-1; eventually is_protected

    echo "$SECONDS s: the first machine is lost for good, and a witness renews its certificate without it"
    kill -9 "${pid[us-1]}"
    rm ap-1/node.crt
    eventually prints OK etcdctl put greeting again
    on eu-1
    local arbiter=(--endpoints "https://${address[eu-1]}:7383" --cacert us-1/ca.crt --cert us-1/node.crt --key us-1/node.key)
    eventually test -s ap-1/node.crt
    eventually prints us-1@us anonymous "${arbiter[@]}" member list
    refuses 'last hub' meridian leave
    meridian remove us/us-1
    refuses Error anonymous "${arbiter[@]}" member list
    on us-1; systemctl
    eventually has_ended us-1

    echo "$SECONDS s: a token admits one machine, and join continues after a kill at any step"
    on eu-1; sudo meridian token --site us
    on us-2
    local token options=(--name us-2 --address "${address[us-2]}")
    token=$(<tokens)
    refuses 'cannot bind' meridian join "$token" --address "${address[eu-1]}"
    refuses 'token is not valid' meridian join "${token/site:us/site:eu}" "${options[@]}"
    prints '"dry_run"' meridian join "$token" "${options[@]}" --dry-run --json
    test ! -e us-2
    # A directory in place of a temporary file stops the command at that write.
    for file in node.key ca.key ca.crt issuers.crt node.crt members etcd.crl installation.json meridian.toml; do
        mkdir -p us-2/$file.new
        refuses "$file" meridian join "$token" "${options[@]}"
        rmdir us-2/$file.new
    done
    prints '"created"' meridian join "$token" "${options[@]}" --json
    prints '"unchanged"' meridian join "$token" "${options[@]}" --json
    refuses 'other options' meridian init --region eu
    refuses 'has been used' meridian join "$token" --dir twice --address 127.0.99.1

    echo "$SECONDS s: the new site restores full protection, and no other node has restarted"
    systemctl
    eventually is_protected
    eventually prints us-2@us anonymous --endpoints "https://${address[eu-1]}:7383" "${hub[@]}" member list
    lacks us-1@us out
    kill -0 "$first" "${pid[ap-1]}"
}

restore() {
    is_archived() { meridian status --json >out && grep -qE "\"last\": ?${1:?}\b" out; }
    revision() { etcdctl --command-timeout 30s --dial-timeout 30s put "$@" -w fields | awk '/"Revision"/ {print $3}'; }
    mkdir mnt; mount --bind mnt /mnt
    on us-1; sudo meridian init --region us
    meridian config set etcd.flags=--bcrypt-cost=4 quotas.team.prefix=team/ quotas.team.keys=0
    refuses 'endpoint' meridian config set 'archive.url=s3://backups/us?endpoint=127.0.0.1:1'
    refuses 'archive.url' meridian config set archive.url=file:///proc/backup
    systemctl; client
    eventually prints OK etcdctl put greeting early
    section backup.md 'Set up an archive'
    cp us-1/archive.key .
    join eu-1 site eu
    cmp {us,eu}-1/archive.key
    client
    eventually prints 'without losing a write' meridian status
    eventually prints OK etcdctl put greeting again
    local good last
    good=$(revision greeting hello)
    revision greeting damaged >/dev/null
    last=$(revision greeting worse)
    eventually is_archived "$last"
    # The other site can then save the later writes only by keeping its data directory.
    etcdctl compact "$last"

    echo "$SECONDS s: a standby's machine takes both sites back"
    refuses 'Add --yes' meridian restore --to-revision "$good" --all-sites
    REVISION=$good section backup.md 'Take all sites back'
    eventually prints hello etcdctl get greeting
    last=$(revision after restore); ((last > 1000000000))
    eventually prints restore anonymous --endpoints "https://${address[us-1]}:7381" --cacert us-1/ca.crt --cert us-1/node.crt --key us-1/node.key get after
    eventually prints 'kept-1 on us/us-1' meridian lost-writes
    prints 'acknowledged on this node: 1' meridian lost-writes --machine us/us-1 --acknowledge
    eventually prints 'without losing a write' meridian status

    echo "$SECONDS s: a site that loses no write in a restore repairs itself too"
    eventually is_archived "$(revision newest write)"
    meridian restore --all-sites --yes
    eventually prints OK etcdctl put after restore
    eventually prints restore anonymous --endpoints "https://${address[us-1]}:7381" --cacert us-1/ca.crt --cert us-1/node.crt --key us-1/node.key get after --rev "$(revision after restore)"
    eventually prints 'without losing a write' meridian status
    etcdctl --command-timeout 30s user add root:secret
    etcdctl --command-timeout 30s auth enable
    export ETCDCTL_USER=root:secret ETCDCTL_ENDPOINTS=https://${address[eu-1]}:2379
    eventually prints OK etcdctl put greeting production
    eventually prints ' 2 users' meridian restore --dry-run
    eventually is_archived "$(revision before drill)"
    refuses 'is encrypted' meridian restore --from file:///mnt/backup --dry-run

    echo "$SECONDS s: a drill has the data, and cannot take the archive or issue certificates for production"
    on spare
    local init=(sudo meridian init --region us --archive file:///mnt/backup --archive-key-file archive.key)
    refuses 'add --restore-from' "${init[@]}"
    refuses 'For a drill' "${init[@]}" --restore-from file:///mnt/backup
    section backup.md 'Test the backup'
    drill() { ETCDCTL_ENDPOINTS=https://${address[spare]}:2379 etcdctl "$@"; }
    eventually prints production drill get greeting
    eventually prints OK drill put greeting drill
    refuses 'already set up' "${init[@]}" --restore-from file:///mnt/backup
    meridian credentials tester
    ETCDCTL_CERT=tester/client.crt ETCDCTL_KEY=tester/client.key eventually prints drill drill get greeting
    ETCDCTL_CERT=tester/client.crt ETCDCTL_KEY=tester/client.key refuses Error etcdctl get greeting
    python3 -c 'import json; print(json.load(open("spare/installation.json"))["machines"])' >machines
    for name in us-1 eu-1; do lacks "${address[$name]}" spare.log machines; done
    on eu-1; eventually is_archived "$(revision after drill)"

    echo "$SECONDS s: all machines are lost. The client keeps its address, its certificate and its password"
    lose us-1 eu-1 spare
    address[new]=${address[eu-1]}
    on new; section backup.md 'Restore after the loss of all machines'
    eventually prints production etcdctl get greeting
    eventually prints drill etcdctl get after
    eventually refuses 'at most 0 keys' etcdctl put team/a 1
    join ap-1 site ap
    eventually prints 'without losing a write' meridian status
    eventually is_archived "$(revision new installation)"

    echo "$SECONDS s: a recovery keeps the history since the restore"
    last=$(revision before recovery)
    eventually prints recovery anonymous --endpoints "https://${address[ap-1]}:7381" --cacert ap-1/ca.crt --cert ap-1/node.crt --key ap-1/node.key get before
    lose new; eventually meridian recover --yes
    ETCDCTL_ENDPOINTS=https://${address[ap-1]}:2379 eventually prints drill etcdctl get before --rev $((last - 1))

    echo "$SECONDS s: the archive still has the revisions of the old installation"
    REVISION=$good section backup.md 'Restore your own etcd'
    grep -qa hello etcd-restored/member/snap/db
}

# join MACHINE ROLE REGION: the current machine invites another one, which starts.
join() { sudo meridian token "--$2" "$3" && on "$1" && sudo meridian join && systemctl; }
client() { rm -rf app && meridian credentials app >/dev/null && . app/env; }
lose() { for name; do kill -9 "${pid[$name]}"; eventually has_ended "$name"; done; }
# members MACHINE PORT: lists the cluster of a machine's member.
members() { anonymous --endpoints "https://${address[$1]}:$2" --cacert "$1/ca.crt" --cert "$1/node.crt" --key "$1/node.key" member list; }
# Creates broken/etcd, which reports a version, but never serves.
install_hanging_etcd() {
    mkdir broken
    printf '#!/bin/sh\n[ "$1" != --version ] || exec %s --version\nexec sleep 600\n' "$(type -P etcd)" >broken/etcd
    chmod +x broken/etcd
}
has_voters() { [ "$(members "$2" "$3" | grep -c ' started, .*false$')" = "$1" ]; }

identity() {
    # issue NAME [OPTION...]
    issue() { openssl req -x509 -config /dev/null -subj "/DC=org/DC=example/CN=$1" -days 900 -newkey rsa:2048 -noenc -keyout "$1.key" -out "$1.crt" "${@:2}" 2>/dev/null; }
    local ca=(-addext basicConstraints=critical,CA:TRUE)
    issue root "${ca[@]}"
    issue next "${ca[@]}"
    issue team "${ca[@]}" -CA root.crt -CAkey root.key
    issue other -CA root.crt -CAkey root.key -addext subjectAltName=DNS:hub.meridian.internal,IP:127.0.3.1
    # at MACHINE CA COMMAND...: a client that has nothing from Meridian.
    at() { anonymous --endpoints "https://${address[$1]}:2379" --cacert "$2.crt" --cert other.crt --key other.key "${@:3}"; }

    echo "$SECONDS s: init keeps a key that it finds"
    on us-1; mkdir us-1; openssl rand -hex 32 | tee found >us-1/archive.key; openssl rand -hex 32 >given
    local init=(sudo meridian init --region us --archive "file://$PWD/archive" --client-ca root.crt)
    refuses 'cannot be restored' "${init[@]}" --archive-key-file given
    refuses 'not that of the first' "${init[@]}" --issuer-cert team.crt --issuer-key root.key
    "${init[@]}" --issuer-cert team.crt --issuer-key team.key; systemctl
    cmp found us-1/archive.key
    prints 'Nothing changed' "${init[@]}" --issuer-cert team.crt --issuer-key team.key

    echo "$SECONDS s: the operator's CA is for clients, and gives no access to etcd"
    eventually prints OK at us-1 root put eu/key visible
    eventually prints OK at us-1 root put us/key hidden
    refuses Error anonymous --endpoints "https://${address[us-1]}:7381" --cacert root.crt --cert other.crt --key other.key get us/key
    refuses Error anonymous --endpoints "https://${address[us-1]}:2379" --cacert root.crt --cert us-1/node.crt --key us-1/node.key get us/key
    issue 'Bob Smith' -CA root.crt -CAkey root.key -addext extendedKeyUsage=clientAuth
    local bob=(anonymous --endpoints "https://${address[us-1]}:2379" --cacert root.crt --cert 'Bob Smith.crt' --key 'Bob Smith.key' get us/key)
    eventually prints hidden "${bob[@]}"
    meridian credentials 'Bob Smith' --revoke
    refuses Error "${bob[@]}"

    echo "$SECONDS s: one token admits two restricted gateways, one of them with its own certificate for clients"
    sudo meridian token --gateway eu --reusable --prefix eu/ --host etcd.example.org
    local token
    token=$(<tokens)
    sed -i 'p;p' tokens
    on eu-1; sudo meridian join; systemctl
    on eu-2; sudo meridian join
    printf '[gateway.etcd.tls]\ncert = "../other.crt"\nkey = "../other.key"\n' >>eu-2/meridian.toml; systemctl
    for name in eu-1 eu-2; do eventually prints visible at $name root get eu/key; done
    refuses Error at eu-2 us-1/ca get eu/key
    prints OK openssl verify -CAfile root.crt -untrusted eu-1/node.crt -verify_hostname etcd.example.org eu-1/node.crt

    echo "$SECONDS s: a gateway with an empty disk replaces itself, until the token is revoked"
    lose eu-1; rm -r eu-1
    on eu-1; sudo meridian join; systemctl
    on us-1; prints '--reusable --prefix eu/' meridian token --list
    meridian token --revoke "$(awk '/gateway/ {print $1}' out)"
    refuses 'revoked' meridian join "$token" --dir late --address 127.0.99.1

    echo "$SECONDS s: no command ignores a restriction, or takes or replaces the operator's files"
    sudo meridian token --gateway eu --prefix eu/less/
    refuses 'another --prefix' meridian join "$(tail -n 1 tokens)" --dir eu-2
    mkdir own; cp us-1/ca.{crt,key} own; touch own/env
    refuses 'ca.key exists' meridian init --region us --dir own --address 127.0.99.1
    rm own/ca.*; refuses 'would be lost' meridian credentials app --out own
    refuses 'cannot be promoted' meridian mirror promote

    echo "$SECONDS s: another issuer renews all certificates, and the restriction stays"
    "${init[@]}" --issuer-cert next.crt --issuer-key next.key
    for name in us-1 eu-1; do eventually prints visible at $name next get eu/key; done
    eventually refuses 'permission denied' at eu-1 next get us/key

    echo "$SECONDS s: a repeated init replaces or removes the operator's CA for clients"
    issue carol -CA next.crt -CAkey next.key -addext extendedKeyUsage=clientAuth
    local carol=(anonymous --endpoints "https://${address[eu-1]}:2379" --cacert next.crt --cert carol.crt --key carol.key get eu/key)
    refuses Error "${carol[@]}"
    refuses carol.key sudo meridian init --region us --client-ca carol.key
    prints 'Changed your own CA' sudo meridian init --region us --client-ca next.crt
    prints 'Nothing changed' sudo meridian init --region us --client-ca next.crt
    eventually prints visible "${carol[@]}"
    for name in us-1 eu-1; do eventually refuses Error at $name next get eu/key; done
    prints 'Changed your own CA' sudo meridian init --region us --client-ca /dev/null
    eventually refuses Error "${carol[@]}"

    echo "$SECONDS s: a rotation says that the operator's CA keeps the old root valid"
    prints 'accept the old root even after it is retired' meridian credentials --rotate-root
}

second_learner() {
    on us-1; sudo meridian init --region us; systemctl
    install_hanging_etcd
    PATH=$PWD/broken:$PATH join us-2 site us
    eventually prints unstarted members us-1 7381
    on us-1; join us-3 site us
    eventually grep -F 'another member is joining' us-3.log
    # etcd replays a request that it has refused with this message, and then dials a member that does not exist.
    lacks 'too many learner' us-3.log
}

losses() {
    # It must not reach etcd, which would use it for its peers.
    export HTTPS_PROXY=http://127.0.0.1:1
    on us-1; sudo meridian init --region us; systemctl
    join eu-1 site eu
    on us-1; join ap-1 witness ap
    on us-1; eventually is_protected
    on us-1; join us-2 site us
    eventually has_voters 2 us-1 7381
    local member
    for member in $(grep -lx etcd /proc/[0-9]*/comm); do refuses 0 grep -zcF "_PROXY=$HTTPS_PROXY" "${member%comm}environ"; done

    echo "$SECONDS s: a machine whose etcd never started is removed, and does not block the next one"
    install_hanging_etcd
    on us-1; PATH=$PWD/broken:$PATH join us-0 site us
    eventually prints unstarted members us-1 7381
    lose us-0
    on us-1; eventually meridian remove us/us-0
    join us-3 site us
    eventually has_voters 3 us-1 7381
    client
    eventually prints OK etcdctl put greeting hello
    refuses 'us is the home' meridian recover --yes

    echo "$SECONDS s: the seat of a lost machine moves to another one of its region"
    lose us-1
    eventually prints us-2@us members eu-1 7383
    eventually has_voters 3 eu-1 7383
    eventually is_protected

    echo "$SECONDS s: one machine is left, and restarts. The command that status advises makes it the home"
    lose eu-1 ap-1 us-2 us-3
    on us-3; systemctl
    eventually prints "meridian recover --dry-run --dir $MERIDIAN_DIR\` on us/us-3" meridian status
    prints 'left out: ' meridian recover --dry-run
    refuses 'Add --yes' meridian recover </dev/null
    prints 'us is the home' meridian recover --yes
    prints 'us is the home' meridian recover --yes
    eventually prints OK etcdctl put after recovery
    prints hello etcdctl get greeting

    echo "$SECONDS s: the other machines return, one of them at a new address, and protection comes back"
    address[eu-1]=127.0.98.1
    on eu-1; meridian join "site:eu:$(meridian token --dir us-3 --site eu | sed -n 's/.*site:eu://p')" --address 127.0.98.1
    for name in us-1 us-2 eu-1 ap-1; do on $name; systemctl; done
    on us-3; eventually is_protected
    eventually has_voters 3 us-3 7381
    eventually has_voters 3 ap-1 7383
    eventually prints 'kept-1 on us/us-1' meridian lost-writes

    echo "$SECONDS s: two seats are lost at once, and the working home gets a new arbiter"
    lose us-3 ap-1
    on us-2; client
    eventually prints OK etcdctl put without arbiter
    eventually prints 'It is replaced' meridian recover --dry-run
    meridian remove us/us-3
    meridian remove ap/ap-1
    join ap-2 witness ap
    on us-2; eventually prints 'It is replaced' meridian recover --yes
    eventually is_protected

    echo "$SECONDS s: the home and the witness are lost, and the standby takes over"
    lose us-1 us-2 ap-2
    on eu-1; client
    prints 'eu is the home' meridian recover --yes
    eventually prints OK etcdctl put after both
    prints hello etcdctl get greeting
}

one_setting() {
    on us-1; sudo meridian init --region us; systemctl
    join eu-1 gateway eu
    on us-1; client
    export ETCDCTL_ENDPOINTS=https://${address[eu-1]}:2379
    eventually prints OK etcdctl put greeting hello
    refuses 'did you mean quotas.team.keys' meridian config set quotas.team.keyz=1
    meridian config set quotas.team.prefix=team/ quotas.team.keys=0
    eventually prints 'Applied on 2 of 2' meridian config show
    refuses 'at most 0 keys' etcdctl put team/b 1
    meridian config unset quotas.team
    eventually prints OK etcdctl put team/b 1
}

one_recovery() {
    on us-1; sudo meridian init --region us; systemctl
    join eu-1 site eu
    client
    eventually prints OK etcdctl put greeting hello
    eventually prints 'without losing' meridian status
    lose us-1
    eventually prints 'eu is the home' meridian recover --yes
    eventually prints OK etcdctl put after recovery
    prints hello etcdctl get greeting
}

addresses() {
    on us-1; sudo meridian init --region us; systemctl
    join eu-1 site eu
    eventually prints 'without losing' meridian status
    lose us-1 eu-1
    address=([us-1]=127.0.97.1 [eu-1]=127.0.98.1)
    on us-1; sudo meridian init --region us; systemctl
    eventually grep -qF 127.0.97.1 us-1/installation.json
    join eu-1 site eu
    client
    eventually prints OK etcdctl put after moving
    eventually grep -qF 127.0.98.1 us-1/installation.json
}

# keep_writing MACHINE...: writes until the file `stop` exists, and notes errors in `failed`.
keep_writing() {
    local endpoints= count=0
    for name; do endpoints+=,https://${address[$name]}:2379; done
    until [ -e stop ]; do
        ETCDCTL_ENDPOINTS=${endpoints#,} etcdctl --command-timeout 30s put count $((++count)) &>written || { date; cat written; } >>failed
        sleep 0.1
    done
}

# forge MACHINE PURPOSE EXTENSION: makes forged.crt and forged.key with a hub's CA for nodes or for clients.
forge() {
    local id new=(openssl req -x509 -config /dev/null)
    id=$(openssl pkey -in "$1/ca.key" -pubout -outform DER | tail -c 65 | sha256sum | cut -c -30)
    "${new[@]}" -subj "/CN=Meridian $2 CA 01$id" -key "$1/ca.key" -out issuer.crt
    "${new[@]}" -subj /O=thief -newkey rsa:2048 -noenc -keyout forged.key -CA issuer.crt -CAkey "$1/ca.key" -addext "$3" -addext authorityKeyIdentifier=none -out forged.crt 2>/dev/null
}

# access [MACHINE...]: the arguments are further machines of the site eu.
access() {
    # as FILES MACHINE PORT COMMAND...
    as() { anonymous --cert "$1.crt" --key "$1.key" --cacert app/ca.crt --endpoints "https://${address[$2]}:$3" "${@:4}"; }
    on us-1; sudo meridian init --region us; client; systemctl
    for name in eu-1 "$@"; do on us-1; join "$name" site eu; done
    on us-1; join ap-1 witness ap
    on us-1; join sa-1 gateway sa
    on eu-1; eventually is_protected
    eventually prints 'app ' meridian credentials --list

    echo "$SECONDS s: a revoked client loses its watch, and its name can get a new certificate"
    meridian credentials billing --out stolen
    eventually prints OK as stolen/client sa-1 2379 put secret early
    as stolen/client sa-1 2379 watch secret --rev 1 >watched 2>/dev/null &
    eventually grep early watched
    section security.md 'Take access back'
    eventually grep 'no longer accepted' sa-1.log
    for name in us-1 eu-1 sa-1; do
        refuses Error as stolen/client $name 2379 get secret
        eventually prints OK as billing/client $name 2379 put secret late
    done
    lacks late watched

    echo "$SECONDS s: the keys of the removed first hub open nothing, and its clients go on"
    keep_writing eu-1 &
    local writer=$!
    meridian move switchover --to eu
    forge us-1 clients extendedKeyUsage=clientAuth; mv forged.crt fake.crt; mv forged.key fake.key
    forge us-1 nodes "subjectAltName=DNS:hub.meridian.internal,DNS:arbiter.meridian.internal"
    eventually prints late as fake eu-1 2379 get secret
    as forged eu-1 7381 watch secret --rev 1 >direct 2>/dev/null &
    eventually grep late direct
    prints 'us/us-1 --former --stolen' meridian remove us/us-1
    eventually prints OK as app/client eu-1 2379 put secret removed
    sed '1,/END/d' eu-1/node.crt >>forged.crt
    refuses Error as forged eu-1 7381 get secret
    refuses Error as forged ap-1 7383 member list
    refuses Error as fake eu-1 2379 get secret
    lacks removed direct
    prints 'earlier machines' meridian remove us/us-1 --former
    # Clients get a linear chain, in which no subject repeats.
    openssl s_client -connect "${address[eu-1]}:2379" -cert app/client.crt -key app/client.key </dev/null 2>&1 | grep -o ' s:.*' >subjects
    test -z "$(sort subjects | uniq -d)"

    echo "$SECONDS s: the root rotates while a gateway is down, and a hub joins"
    lose sa-1
    join us-2 site us; eventually is_protected
    on eu-1; refuses 'no new root' meridian credentials --retire-root
    prints OK openssl verify -CAfile app/ca.crt -untrusted eu-1/node.crt eu-1/node.crt forged.crt
    prints sa/sa-1 meridian credentials --rotate-root
    eventually shows 'the old root certificate is still valid'
    prints OK openssl verify -CAfile app/ca.crt -untrusted eu-1/node.crt eu-1/node.crt
    cp eu-1/ca.crt roots; mv roots app/ca.crt
    sudo meridian token --site us
    meridian credentials --retire-root
    eventually hides 'the old root certificate'
    cp eu-1/ca.crt roots; mv roots app/ca.crt
    prints OK openssl verify -CAfile app/ca.crt -untrusted eu-1/node.crt eu-1/node.crt
    refuses error openssl verify -CAfile app/ca.crt -untrusted eu-1/node.crt forged.crt
    touch stop; wait $writer
    # A write can fail while etcd restarts, but no handshake may.
    touch failed; lacks x509 failed; lacks tls: failed
    on us-3; sudo meridian join; systemctl
    on sa-1; systemctl
    eventually has_voters 2 us-3 7381
    eventually prints OK as app/client sa-1 2379 put secret rotated

    echo "$SECONDS s: the installation still survives the loss of its home"
    on us-2; eventually is_protected
    lose eu-1 "$@"
    eventually prints rotated as app/client sa-1 2379 get secret
    eventually prints OK as app/client us-2 2379 put secret last
}

revocations() {
    is_archived() { meridian status --json >out && grep -qE "\"last\": ?${1:?}\b" out; }
    revision() { etcdctl --command-timeout 30s --dial-timeout 30s put "$@" -w fields | awk '/"Revision"/ {print $3}'; }
    publish() { curl -sS "${address[us-1]}:8848/nacos/v1/cs/configs" -d "tenant=dev&group=G&dataId=a&content=x&password=$(<"$1")"; }
    mkdir archive
    on us-1; sudo meridian init --region us --archive "file://$PWD/archive"
    meridian config set etcd.flags=--bcrypt-cost=4 gateway.acl.default_policy=deny gateway.etcd.operators=app \
        gateway.nacos.listen=:8848 gateway.nacos.allow_plaintext=true
    systemctl; client
    meridian credentials stolen
    local name early
    eventually meridian logins list
    for name in kept leaked late; do meridian logins create $name --write dev >$name; done

    echo "$SECONDS s: only the operator's certificate can turn authentication on"
    as() { anonymous --endpoints "https://${address[us-1]}:2379" --cacert app/ca.crt --cert "$1/client.crt" --key "$1/client.key" "${@:2}"; }
    eventually refuses gateway.etcd.operators as stolen user add root:mine
    for name in 'user add root:secret' 'user add ann:secret' 'auth enable'; do etcdctl --command-timeout 30s $name; done
    export ETCDCTL_USER=root:secret
    eventually prints true publish leaked
    early=$(revision greeting early)
    eventually is_archived "$(revision greeting later)"

    echo "$SECONDS s: a restore keeps the deletions that the archive has"
    meridian logins delete leaked
    eventually is_archived "$(revision greeting latest)"
    meridian restore --to-revision "$early" --snapshot new.db
    meridian restore --to-revision "$early" --snapshot old.db --old-users
    lacks "$(<leaked)" new.db
    grep -qa "$(<late)" new.db
    grep -qa "$(<leaked)" old.db

    echo "$SECONDS s: all sites also keep those that it lacks"
    cp -a archive stalled
    meridian logins delete late
    etcdctl user delete ann
    meridian restore --all-sites --from "file://$PWD/stalled" --to-revision "$early" --yes
    eventually prints early etcdctl get greeting
    eventually prints true publish kept
    for name in leaked late; do prints 'not valid' publish $name; done
    refuses 'not found' etcdctl user get ann

    echo "$SECONDS s: one command removes the gateways of a leaked token"
    sudo meridian token --gateway eu --reusable
    sed -i 'p' tokens
    for name in eu-1 eu-2; do on $name; sudo meridian join; systemctl; done
    on us-1; eventually lists eu/eu-2
    prints --reusable meridian token --list
    local id
    id=$(awk '/gateway/ {print $1}' out)
    prints "remove --token $id --stolen" meridian token --revoke "$id"
    refuses 'no token has this id' meridian remove --token 0123 --stolen
    prints 'removed 2 gateways' meridian remove --token "$id" --stolen
    grep -q -- --retire-root out
    for name in eu-1 eu-2; do eventually has_ended $name; done
    prints 'removed 0 gateways' meridian remove --token "$id" --stolen

    echo "$SECONDS s: plain etcd refuses a revoked certificate"
    meridian credentials stolen --revoke
    refuses 'those of app. Add --new-credentials' meridian leave --all --yes
    eventually prints early etcdctl get greeting
    prints us-1/new-credentials meridian leave --all --yes --new-credentials
    sh us-1/run-etcd &>plain.log &
    eventually prints early as us-1/new-credentials/app get greeting
    for name in stolen app; do refuses Error as $name get greeting; done
    [ "$(ls us-1/new-credentials)" = app ]
}

leave_with_own_lists() {
    issue() { openssl req -x509 -config /dev/null -subj "/CN=$1" -newkey ec -pkeyopt group:P-256 -noenc -keyout "$1.key" -out "$1.crt" "${@:2}" 2>/dev/null; }
    as() { anonymous --endpoints "https://${address[us-1]}:2379" --cacert us-1/ca.crt --cert "$1.crt" --key "$1.key" "${@:2}"; }
    local ca name
    printf '[ca]\ndefault_ca = own\n[own]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\ndefault_crl_days = 9\n' >ca.conf
    for ca in one two; do
        issue $ca -addext basicConstraints=critical,CA:TRUE
        for name in good bad; do issue $name-$ca -CA $ca.crt -CAkey $ca.key -addext extendedKeyUsage=clientAuth; done
        : >index; echo 01 >number
        openssl ca -config ca.conf -cert $ca.crt -keyfile $ca.key -revoke bad-$ca.crt
        openssl ca -config ca.conf -cert $ca.crt -keyfile $ca.key -gencrl >>lists.crl
    done
    cat one.crt two.crt >both.crt
    on us-1; sudo meridian init --region us
    meridian config set gateway.etcd.tls.client_ca=both.crt gateway.etcd.tls.client_crl=lists.crl \
        gateway.acl.default_policy=deny gateway.nacos.listen=:8848 gateway.nacos.allow_plaintext=true
    systemctl
    eventually prints OK as good-one put greeting hello
    eventually meridian logins list
    meridian logins create shop --write dev >shop
    refuses 'is a password' meridian logins delete "$(<shop)"
    lacks "$(<shop)" out
    refuses 'add --expose-protected-data' meridian leave --all --yes
    meridian leave --all --yes --expose-protected-data
    sh us-1/run-etcd &>plain.log &
    for ca in one two; do
        eventually prints hello as good-$ca get greeting
        refuses Error as bad-$ca get greeting
    done
}

theft() {
    # as_builtin USER FILE COMMAND...: logs in with the newest password in a stolen file.
    as_builtin() { env --unset=ETCDCTL_USER etcdctl --user "meridian:$1" --password "$(head -n 1 "$2")" "${@:3}"; }
    put_in_consul() {
        printf 'PUT /v1/kv/key HTTP/1.0\r\nHost: localhost\r\nX-Consul-Token: consul-token\r\n\r\n' |
            openssl s_client -quiet -ignore_unexpected_eof -cert app/client.crt -key app/client.key "${address[$1]}:8500"
    }
    is_archived() { meridian status --json >out && grep -qE "\"last\": ?${1:?}\b" out; }
    revision() { etcdctl --command-timeout 30s --dial-timeout 30s put "$@" -w fields | awk '/"Revision"/ {print $3}'; }
    mkdir archive
    on us-1; sudo meridian init --region us --archive "file://$PWD/archive"
    meridian config set etcd.flags=--bcrypt-cost=4 gateway.consul.http=:8500 gateway.consul.tokens=consul-token
    systemctl
    join eu-1 site eu; on us-1; join ap-1 witness ap; on us-1; join sa-1 gateway sa
    on eu-1; eventually is_protected; client
    local early
    early=$(revision greeting early)
    # The archive has the users of a revision only to within a second.
    on us-1; eventually is_archived "$early"; eventually is_archived "$(revision other later)"
    on eu-1
    etcdctl --command-timeout 30s user add root:secret
    etcdctl --command-timeout 30s auth enable
    export ETCDCTL_USER=root:secret

    echo "$SECONDS s: a gateway's password opens only Consul's keys, and ends with its removal"
    eventually prints '200 OK' put_in_consul sa-1
    cp sa-1/settings/secret.frontend us-1/settings/secret.hub us-1/archive.key .
    refuses 'permission denied' as_builtin frontend secret.frontend put greeting stolen
    refuses 'permission denied' as_builtin frontend secret.frontend user add thief:x
    meridian remove sa/sa-1
    eventually refuses 'authentication failed' as_builtin frontend secret.frontend get greeting
    eventually prints '200 OK' put_in_consul eu-1

    echo "$SECONDS s: a stolen home that refuses to hand over is removed, and none of its secrets work"
    on us-1; meridian move pause; on eu-1
    prints early as_builtin hub secret.hub get greeting
    prints 'meridian recover' meridian remove us/us-1 --stolen
    meridian recover --yes
    meridian move resume
    prints 'Copy ' meridian remove us/us-1 --stolen
    grep -q gateway.consul.tokens out
    eventually refuses 'authentication failed' as_builtin hub secret.hub get greeting
    eventually prints '200 OK' put_in_consul eu-1
    eventually is_archived "$(revision greeting late)"
    local outdated=(meridian restore --from "file://$PWD/archive" --key-file archive.key --dry-run)
    refuses 'another key' "${outdated[@]}"
    eventually is_archived "$(revision greeting later)"
    refuses 'Use the newest key' "${outdated[@]}" --to-revision "$early"

    echo "$SECONDS s: old backups stay restorable, with the newest users"
    prints 'keeps the newest users' meridian restore --to-revision "$early" --dry-run
    prints ' 0 users' meridian restore --to-revision "$early" --old-users --dry-run

    echo "$SECONDS s: the hub still logs in after a restart, and so does a new one"
    lose eu-1; systemctl
    join af-1 site af
    eventually prints 'without losing a write' meridian status
    eventually prints OK etcdctl put greeting last

    echo "$SECONDS s: a thief that has changed the hubs' password at all sites is removed too"
    on eu-1; join as-1 site as; eventually has_voters 1 as-1 7381 2>/dev/null
    lose as-1
    for name in af-1 eu-1; do
        echo evil | anonymous --cacert as-1/etcd-ca.crt --cert as-1/node.crt --key as-1/node.key --command-timeout 30s --dial-timeout 30s \
            --endpoints "https://${address[$name]}:7381" user passwd meridian:hub --interactive=false
    done
    on af-1; meridian remove as/as-1 --stolen
    eventually prints OK etcdctl put greeting last
    eventually prints 'without losing a write' meridian status

    echo "$SECONDS s: a home that hands over loses no write"
    lists 'eu/eu-1 +home' || meridian move switchover --to eu
    client
    prints 'Moved the home to af' meridian remove eu/eu-1 --stolen
    eventually prints last etcdctl get greeting
}

# settings [MACHINE...]: the arguments are further machines of the sites.
settings() {
    on us-1; sudo meridian init --region us
    prints 'applies when this node starts' meridian config set etcd.flags=--bcrypt-cost=4
    systemctl
    for name in eu-1 "$@"; do on us-1; join "$name" site "${name%-*}"; done
    on us-1; join ap-1 witness ap
    on us-1; eventually is_protected
    eventually prints "Applied on ${#pid[@]} of" meridian config show
    client
    keep_writing us-1 eu-1 "$@" &
    local writer=$!

    echo "$SECONDS s: the guide's file is rolled out"
    sed -n '/^```toml/,/^```$/{/^```$/q;/```/d;s#/mnt#'"$PWD"'#;p}' "$docs/settings.md" >settings.toml
    printf '[etcd]\nflags = ["--bcrypt-cost=4"]\n' >>settings.toml
    on eu-1; page settings.md
    touch stop; wait $writer
    refuses 'No such file' cat failed
    kill -0 "${pid[@]}"
    eventually is_protected
    eventually prints "keys equal the home's" meridian status --details
    prints 'team: 0 of 1000 keys' meridian status --details
    cmp {us,eu}-1/archive.key
    meridian config show --json >shown
    lacks "$(<tokens.txt)" ap-1 {us,eu}-1/etcd ./*.log shown

    echo "$SECONDS s: a file ends only the protections that it names"
    sed '/^\[audit/,/^$/d' settings.toml >partial.toml
    refuses 'unset = ["audit.file"]' meridian config apply partial.toml
    sed -i '1i unset = ["audit"]' partial.toml
    prints 'audit.file: audit.log -> (not set)' meridian config apply partial.toml --dry-run

    echo "$SECONDS s: wrong values change nothing, and a witness can change none"
    refuses 'did you mean quotas.team.keys' meridian config set quotas.team.keyz=1
    refuses 'no-such' meridian config set etcd.flags=--no-such=1
    refuses 'at least' meridian config set etcd.flags=--max-request-bytes=100
    refuses 'Meridian itself' meridian config set etcd.flags=--force-new-cluster
    refuses 'not an audit log' meridian config set audit.file=ca.key
    refuses 'not an audit log' meridian config set audit.file=settings/log
    refuses 'has no machine' meridian config unset --region typo log
    on ap-1; refuses 'role site' meridian config set quotas.team.keys=0
    prints 'Applied on' meridian config show
    on eu-1; meridian config set quotas.team.keys=0
    eventually refuses 'at most 0 keys' etcdctl put team/a 1
    meridian config unset quotas.team
    eventually prints OK etcdctl put team/a 1

    echo "$SECONDS s: users need no preparation, and cannot lock the nodes out"
    etcdctl --command-timeout 30s user add root:secret
    etcdctl --command-timeout 30s auth enable
    export ETCDCTL_USER=root:secret
    eventually refuses 'lock them out' etcdctl user delete meridian:hub
    put_in_consul() {
        printf 'PUT /v1/kv/key HTTP/1.0\r\nHost: localhost\r\nX-Consul-Token: %s\r\n\r\n' "$(<tokens.txt)" |
            openssl s_client -quiet -ignore_unexpected_eof -cert app/client.crt -key app/client.key "${address[eu-1]}:8500"
    }
    eventually prints '200 OK' put_in_consul
    on us-1; eventually is_protected
    # Any other finding makes `doctor` fail too, so its totals show that it has run.
    meridian doctor &>out || true
    grep -qE ' [0-9]+ of [0-9]+ passed' out
    lacks 'permission denied' out

    echo "$SECONDS s: flags with which etcd does not start stop the rollout at one machine"
    refuses 'rollout has stopped' meridian config set etcd.flags=--heartbeat-interval=9000
    [ "$(grep -l 'going back' ./*.log | wc -l)" = 1 ]
    prints "Applied on ${#pid[@]} of" meridian config apply settings.toml
    eventually is_protected
    eventually prints OK etcdctl put after all
}

# A client that has not moved to a gateway yet writes too rarely to be noticed.
adopt_slowly() {
    etcd --data-dir old &>old.txt &
    eventually etcdctl put old data
    on us-1; sudo meridian init --region us --endpoints http://127.0.0.1:2379; systemctl
    sudo meridian token --site eu
    on eu-1; sudo meridian join; systemctl
    on us-1; eventually meridian move switchover --to eu --dry-run
    prints 'Restarting us/us-1' meridian config set node.drain_timeout=20s
    eventually meridian move switchover --to eu --dry-run
    kill "${pid[us-1]}"; wait "${pid[us-1]}"
    systemctl
    etcdctl put direct kept
    on eu-1; eventually meridian credentials app; . app/env
    eventually prints kept etcdctl get direct
    lacks epoch=2 us-1.log eu-1.log
}

# Starts the cluster of adopt.md: three members with TLS and users. The name `balancer` leads to the first.
secured_cluster() {
    touch hosts; point_clients_at 127.0.0.11; mount --bind hosts /etc/hosts
    certify() { openssl req -x509 -config /dev/null -newkey ec -pkeyopt group:P-256 -noenc -keyout "$1.key" -out "$1.crt" -subj "${@:2}" 2>/dev/null; }
    certify ca /CN=ca -addext basicConstraints=critical,CA:TRUE
    certify etcd /CN=etcd -CA ca.crt -CAkey ca.key -addext subjectAltName=DNS:etcd-1,DNS:etcd-2,DNS:etcd-3,IP:127.0.0.11,IP:127.0.0.12,IP:127.0.0.13
    certify meridian /O=meridian -CA ca.crt -CAkey ca.key -addext extendedKeyUsage=clientAuth
    certify app /CN=app -CA ca.crt -CAkey ca.key -addext extendedKeyUsage=clientAuth
    local n
    for n in 1 2 3; do
        etcd --name $n --data-dir old-$n --listen-client-urls https://127.0.0.1$n:2379 --advertise-client-urls https://etcd-$n:2379 --bcrypt-cost 4 \
            --listen-peer-urls http://127.0.0.1$n:2380 --initial-advertise-peer-urls http://127.0.0.1$n:2380 \
            --initial-cluster 1=http://127.0.0.11:2380,2=http://127.0.0.12:2380,3=http://127.0.0.13:2380 \
            --cert-file etcd.crt --key-file etcd.key --trusted-ca-file ca.crt --client-cert-auth &>old-$n.txt &
    done
    client() { etcdctl --endpoints "$1" --cacert "$2" --cert app.crt --key app.key --command-timeout 30s --dial-timeout 30s "${@:3}"; }
    eventually client https://etcd-1:2379 ca.crt put old data
    for change in 'user add root:secret' 'user grant-role root root' 'auth enable'; do
        client https://etcd-1:2379 ca.crt $change
    done
    echo secret >root.password
}

# Clients of `balancer` go to that address when they next connect.
point_clients_at() { printf '127.0.0.1 localhost\n127.0.0.11 etcd-1\n127.0.0.12 etcd-2\n127.0.0.13 etcd-3\n%s balancer\n' "$1" >hosts; }

adopt() {
    secured_cluster

    # write MACHINE ADDRESS: writes from the start of that gateway until just before us-1 leaves. No write may fail.
    write() {
        local count=0 gateway=(client "https://$2:2379" "$1/ca.crt" --user root:secret)
        mkdir "writer-$1"; cd "writer-$1"; ln -s ../app.* "../$1" .
        eventually prints data "${gateway[@]}" get old
        until [ -e ../stop ]; do
            "${gateway[@]}" put "$1/$((++count))" x >/dev/null
            sleep 0.1
        done
        echo $count >count
    }
    write us-1 127.0.1.1 &>writer-us.log &
    local writers=$!
    write eu-1 127.0.2.1 &>writer-eu.log &
    writers+=" $!"
    meridian() {
        [ "$1" != leave ] || for writer in $writers; do touch stop; wait "$writer"; done
        command meridian "$@"
    }
    page adopt.md 'The etcd of a kubeadm cluster'
    eventually has_ended us-1
    local eu=(client "https://${address[eu-1]}:2379" eu-1/ca.crt)
    for name in us-1 eu-1; do
        prints "\"count\":$(<writer-$name/count)}" "${eu[@]}" --user root:secret get $name/ --prefix --limit 1 -w json
    done
    prints OK "${eu[@]}" --user root:secret put old changed
    refuses 'user name is empty' "${eu[@]}" get old
    local lease
    lease=$("${eu[@]}" --user root:secret lease grant 600 | cut -d' ' -f2)
    for call in 'lease grant 60' "lease revoke $lease" "lease keep-alive --once $lease" "lease timetolive $lease" 'lease list' 'member list' 'alarm list' 'endpoint status'; do
        refuses 'user name is empty' "${eu[@]}" $call
    done

    echo "$SECONDS s: a password that etcd does not have is reported before a restart depends on it"
    on eu-1; echo wrong >wrong.password; meridian config set home.password_file=wrong.password
    eventually prints 'does not have the new password' meridian status
}

# A checked client of `balancer`: a writer that notes each acknowledged key, the holder of a lock, and a rival for that lock.
# The rival gets it only after the holder has ended, which the holder does when it has lost its lease.
start_checked_client() {
    rm -f stop acknowledged holder.txt rival.txt
    checked=(etcdctl --endpoints https://balancer:2379 --insecure-skip-tls-verify --cert app.crt --key app.key --user root:secret)
    "${checked[@]}" --dial-timeout 30s lock --ttl 60 "lock-$round" &>holder.txt &
    pid[holder]=$!
    eventually grep -q "^lock-$round/" holder.txt
    "${checked[@]}" --dial-timeout 30s lock --ttl 60 "lock-$round" &>rival.txt &
    pid[rival]=$!
    (
        count=0
        until [ -e stop ]; do
            key=round-$round/$((++count))
            if "${checked[@]}" put "$key" x &>/dev/null; then echo "$key" >>acknowledged; fi
            sleep 0.1
        done
    ) &
    pid[writer]=$!
    eventually test -s acknowledged
    # Its holder is dead. It cannot expire before the check.
    orphan=$("${checked[@]}" lease grant 600 | cut -d' ' -f2)
    "${checked[@]}" put "orphan-$round" x --lease "$orphan"
}

# Checks the plain etcd behind `balancer`, and ends the checked client.
check_client() {
    eventually "${checked[@]}" put probe x
    touch stop; wait "${pid[writer]}"
    "${checked[@]}" get "round-$round/" --prefix --keys-only >stored
    finds_nothing -vxFf stored acknowledged
    prints 'TTL(600s)' "${checked[@]}" lease timetolive "$orphan" --keys
    grep -q "orphan-$round" out

    has_ended holder || lacks "lock-$round/" rival.txt
    local held
    held=$(sed -n "s|^lock-$round/||p" holder.txt)
    has_ended holder || prints 'TTL(60s)' "${checked[@]}" lease timetolive "$held"
    kill "${pid[holder]}" "${pid[rival]}" || true
}

# Checks that the cluster behind `balancer` has nothing of Meridian, and no lease that outlives its TTL.
check_plain() {
    prints '"Count" : 0' "${checked[@]}" get --prefix meridian/ -w fields
    { "${checked[@]}" user list; "${checked[@]}" role list; } >users
    lacks meridian users
    local lease
    for lease in $("${checked[@]}" lease list | tail -n +2); do "${checked[@]}" lease timetolive "$lease"; done >leases
    finds_nothing -E 'TTL\([0-9]{4,}s' leases
}

# Runs `meridian leave --all` on the current machine, and kills it at random points until one run has finished.
leave_with_interruptions() {
    local runs=0
    until timeout -s KILL "$((runs / 3)).$((RANDOM % 9 + 1))" meridian leave --all --yes &>leave.txt; do
        echo "$SECONDS s: interrupted after: $(tail -n 1 leave.txt)"
        ((++runs < 200))
    done
}

# Runs the steps of adopt.md up to this number on new machines.
adopt_up_to() {
    rm -rf us-1 eu-1 ap-1 tokens
    page adopt.md "$(grep "^## $(($1 + 1))\. " "$docs/adopt.md" | cut -c4-)"
}

go_back() {
    RANDOM=${MERIDIAN_SEED:-1}
    secured_cluster
    for round in 1 2 3 4 5; do
        echo "$SECONDS s: back from step $round"
        if ((round < 3)); then
            start_checked_client
            adopt_up_to "$round"
        else
            adopt_up_to "$round"
            point_clients_at "${address[us-1]}"
            start_checked_client
        fi
        on us-1
        if ((round == 5)); then
            eventually prints 'keep all clients on gateways' meridian move switchover --to us
            eventually prints 'since the home has moved' meridian status
            eventually meridian move switchover --to eu
        fi
        refuses 'Add --yes' meridian leave --all </dev/null
        ((round != 3)) || point_clients_at 127.0.0.11
        leave_with_interruptions
        point_clients_at 127.0.0.11
        prints 'Point the clients at it now' meridian leave --all
        refuses 'has ended' meridian run
        for name in "${!address[@]}"; do eventually has_ended "$name"; done
        check_client
        check_plain
    done

    echo "$SECONDS s: during the trial, Meridian can simply be killed and deleted"
    round=6
    adopt_up_to 3
    point_clients_at "${address[us-1]}"
    start_checked_client
    point_clients_at 127.0.0.11
    lose us-1 eu-1
    check_client
}

leave_managed() {
    RANDOM=${MERIDIAN_SEED:-1}
    round=1
    secured_cluster
    adopt_up_to 4
    on eu-1; join eu-2 site eu
    on eu-1; join eu-3 site eu
    on eu-1; eventually has_voters 3 eu-1 7381
    eventually is_protected
    point_clients_at "${address[eu-1]}"
    start_checked_client

    echo "$SECONDS s: after a failover, the adopted cluster is outdated and is not put into service"
    lose us-1
    eventually "${checked[@]}" put after failover
    on us-1; refuses 'cannot be promoted' meridian mirror promote
    refuses 'must be running' meridian leave --all --yes
    on ap-1; refuses 'has no copy' meridian leave --all --yes

    echo "$SECONDS s: the managed site is kept, although a machine does not respond"
    local short
    short=$("${checked[@]}" lease grant 30 | cut -d' ' -f2)
    "${checked[@]}" put short x --lease "$short"
    on eu-2; eventually prints 'do not respond: us/us-1' meridian leave --all --dry-run
    leave_with_interruptions
    for name in eu-1 eu-2 eu-3 ap-1; do eventually has_ended "$name"; done
    meridian leave --all | sed -n 's|^  eu/eu-.: ||p' >commands
    [ "$(wc -l <commands)" = 3 ]
    local command
    while read -r command; do $command &>>plain.log & done <commands
    check_client
    check_plain
    eventually prints '"Count" : 0' "${checked[@]}" get short -w fields

    echo "$SECONDS s: plain etcd has the gateway's certificates, serves JSON, and refuses strangers"
    local url=https://${address[eu-3]}:2379
    prints failover client "$url" eu-3/ca.crt --user root:secret get after
    prints token curl -sS --cacert eu-3/ca.crt --cert meridian.crt --key meridian.key "$url/v3/auth/authenticate" -d '{"name":"root","password":"secret"}'
    refuses Error anonymous --endpoints "$url" --cacert eu-3/ca.crt --user root:secret get after
    refuses Error anonymous --endpoints "$url" --cacert eu-3/ca.crt --cert ap-1/node.crt --key ap-1/node.key --user root:secret get after
    openssl x509 -in eu-3/node.crt -noout -checkend $((9 * 365 * 86400))

    echo "$SECONDS s: the machine that was off does not become the home"
    on us-1; systemctl
    eventually prints 'Survives the loss' meridian status
    refuses Error client "https://${address[us-1]}:2379" us-1/ca.crt --user root:secret put late write
}

leave_without_a_machine() {
    on us-1; sudo meridian init --region us; systemctl
    join us-2 site us
    on us-1; join us-3 site us
    on us-1; eventually has_voters 3 us-1 7381
    meridian credentials app --out app
    plain() { anonymous --endpoints "https://${address[us-1]}:2379" --cacert app/ca.crt --cert app/client.crt --key app/client.key "$@"; }
    eventually plain put before end

    lose us-3
    eventually prints 'do not respond: us/us-3' meridian leave --all --dry-run
    prints 'us/us-3 did not confirm the end' meridian leave --all --yes
    sed -n 's|^  us/us-.: ||p' out >commands
    [ "$(wc -l <commands)" = 2 ]
    local command
    while read -r command; do $command &>>plain.log & done <commands
    eventually prints end plain get before
    on us-2; prints "sh $PWD/us-2/run-etcd" meridian leave --all

    echo "$SECONDS s: the machine that was off cannot use the cluster any more"
    plain member list >members
    lacks us-3 members
    on us-3; systemctl
    eventually prints 'Survives the loss' meridian status
    refuses Error anonymous --endpoints "https://${address[us-3]}:2379" --cacert app/ca.crt --cert app/client.crt --key app/client.key put late write
    prints '"Count" : 0' plain get --prefix meridian/ -w fields
}

leave_unnoticed() {
    etcd --data-dir old --quota-backend-bytes 20000000 &>old.txt &
    eventually etcdctl put old data
    local external=(--endpoints http://127.0.0.1:2379)
    on us-1; sudo meridian init --region us "${external[@]}"; systemctl
    sudo meridian token --site us
    on us-2; meridian join "$(<tokens)" --name us-2 --address "${address[us-2]}" "${external[@]}"; systemctl; rm tokens
    on us-1; join eu-1 site eu
    on us-1; eventually meridian move switchover --to eu --allow-direct-writes
    eventually meridian move switchover --to us
    prints 'can leave' meridian leave --dry-run
    meridian credentials app --out app
    gateway() { anonymous --endpoints "https://${address[$1]}:2379" --cacert app/ca.crt --cert app/client.crt --key app/client.key --command-timeout 5s "${@:2}"; }

    echo "$SECONDS s: the command does not begin what would fill the quota"
    local lease count
    eventually gateway us-1 lease grant 600
    lease=$(cut -d' ' -f2 last)
    head -c 500000 /dev/zero >value
    for count in {1..16}; do gateway us-1 put "large-$count" --lease "$lease" <value; done
    refuses 'Its quota is 20000000' meridian leave --all --yes
    gateway us-1 lease revoke "$lease"

    echo "$SECONDS s: it names the machines that have just frozen, and the site that may have newer writes"
    kill -STOP "${pid[us-2]}" "${pid[eu-1]}"
    eventually prints 'If you have failed over to eu' meridian leave --all --dry-run
    eventually prints 'eu/eu-1, us/us-2 did not confirm the end' meridian leave --all --yes
    lacks 'every acknowledged write' out

    echo "$SECONDS s: a hub that has missed the end leaves the cluster alone"
    lose eu-1
    kill -CONT "${pid[us-2]}"
    on us-2; eventually prints 'closed this cluster to its hubs' meridian status --details
    refuses Error gateway us-2 put late write
    prints '"Count" : 0' etcdctl get --prefix meridian/ -w fields
}

# Gives the scenario its own /etc and /var/lib, with the first machine's directory in its default place.
private_system() {
    mkdir etc-upper etc-work lib
    mount -t overlay overlay -o lowerdir=/etc,upperdir=etc-upper,workdir=etc-work /etc
    mount --bind lib /var/lib
    ln -s "$PWD/us-1" /var/lib/meridian
}

kubeadm_cluster() {
    private_system
    address[us-1]=10.0.0.1; ip address add 10.0.0.1/24 dev lo; ip route add default dev lo
    local version common=(--apiserver-advertise-address 10.0.0.1)
    version=$(kube-apiserver --version | grep -o 'v[0-9]*\.[0-9]*\.[0-9]*')
    kubeadm init phase certs all "${common[@]}" --kubernetes-version "$version"
    kubeadm init phase kubeconfig super-admin "${common[@]}" --kubernetes-version "$version"
    kubeadm init phase control-plane apiserver "${common[@]}" --kubernetes-version "$version"
    kubeadm init phase etcd local
    # Stands in for the kubelet: runs the command of a static pod again.
    run_pod() {
        [ -z "${pid[$1]:-}" ] || lose "$1"
        local words
        sed -n '/- command:/,/^    [a-z]/s/^    - //p' "/etc/kubernetes/manifests/$1.yaml" >words
        mapfile -t words <words
        "${words[@]}" &>>"$1.txt" &
        pid[$1]=$!
    }
    kube() { kubectl --kubeconfig /etc/kubernetes/super-admin.conf --request-timeout 10s "$@"; }
    run_pod etcd; run_pod kube-apiserver
    eventually kube create configmap before

    section adopt.md 'The etcd of a kubeadm cluster'
    run_pod kube-apiserver
    eventually kube create configmap through-the-gateway
    join eu-1 site eu
    on us-1; eventually meridian move switchover --to eu --allow-direct-writes
    eventually kube create configmap in-eu

    meridian leave --all --yes
    cp kube-apiserver.before.yaml /etc/kubernetes/manifests/kube-apiserver.yaml
    run_pod kube-apiserver
    eventually kube get configmaps before through-the-gateway in-eu
}

patroni_cluster() {
    local postgres
    for postgres in /usr/lib/postgresql/*/bin; do PATH=$PATH:$postgres; done
    private_system
    printf '127.0.0.1 localhost\n127.0.1.1 us-1\n' >/etc/hosts
    mkdir -p /etc/patroni
    export PATRONICTL_CONFIG_FILE=$PWD/patroni.yml
    cat >common.yml <<END
scope: example
name: one
restapi: {listen: "127.0.0.1:8008", connect_address: "127.0.0.1:8008"}
bootstrap: {dcs: {loop_wait: 2}}
postgresql:
  listen: 127.0.0.1:5432
  connect_address: 127.0.0.1:5432
  data_dir: $PWD/postgres
  pgpass: $PWD/pgpass
  parameters: {unix_socket_directories: ""}
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  pg_hba: [host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
END
    local direct='etcd3: {hosts: "127.0.0.1:2379"}' through_gateway
    through_gateway=$(sed -n '/^etcd3:/,/^```/p' "$docs/adopt.md" | sed '$d; s/us-1:/127.0.1.1:/')
    # PostgreSQL refuses to run as root.
    restart_patroni() {
        [ -z "${pid[patroni]:-}" ] || { kill "${pid[patroni]}"; wait "${pid[patroni]}"; }
        cat common.yml - <<<"$1" >patroni.yml
        unshare --map-user 65534 --map-group 65534 patroni patroni.yml &>>patroni.log &
        pid[patroni]=$!
        eventually curl -fsS http://127.0.0.1:8008/leader
    }
    sudo() {
        case "$*" in
        'systemctl restart patroni') restart_patroni "$through_gateway" ;;
        chown*) ;;
        *) sudo_on_machine "$@" ;;
        esac
    }
    start_time() { psql --host 127.0.0.1 --username postgres --no-align --tuples-only --command 'select pg_postmaster_start_time()'; }
    etcd --data-dir old &>old.txt &
    eventually etcdctl put old data
    restart_patroni "$direct"
    local started
    started=$(start_time)

    section adopt.md 'The etcd of Patroni'
    join eu-1 site eu
    on us-1; eventually meridian move switchover --to eu --allow-direct-writes
    patronictl pause --wait
    meridian leave --all --yes
    restart_patroni "$direct"
    patronictl resume --wait
    prints "$started" start_time

    echo "$SECONDS s: the key of a dead leader expires"
    prints one etcdctl get /service/example/leader
    lose patroni
    eventually prints '"Count" : 0' etcdctl get /service/example/leader -w fields
}

"$@"
echo "$SECONDS s: passed"
