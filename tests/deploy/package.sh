# Installs, upgrades, removes and purges a package in a clean Debian system that runs systemd.
# deb.sh and rpm.sh define how.
source tests/deploy/lib.sh
need mmdebstrap systemd-nspawn etcd etcdctl etcdutl curl jq
clean_root=$repo/.meridian/tools/debian-root.tar
if [ ! -f "$clean_root" ]; then
    mkdir -p "$(dirname "$clean_root")"
    mmdebstrap --variant=essential --include=systemd,dbus,passwd,rpm --format=tar \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$clean_root.new"
    mv "$clean_root.new" "$clean_root"
fi
isolate

mkdir root
tar -xf "$clean_root" -C root
# The previous package is this one with the previous release's binary.
dpkg-deb --raw-extract "$ARTIFACTS"/*_"$arch".deb previous
cp "$PREVIOUS" previous/usr/bin/meridian
prepare_packages

[ ! -d /sys/fs/cgroup/unified ] || mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup
cgroup=$(mktemp -d "/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)/meridian-test-XXXX")
chmod 755 "$cgroup"
(
    echo 0 >"$cgroup/cgroup.procs"
    exec systemd-nspawn --directory=root --boot --register=no --keep-unit --link-journal=no --console=passive
) &>nspawn.log &
nspawn=$!
disown
inside() { nsenter --all --target "$(pgrep --parent $nspawn --exact systemd)" env -i PATH=/usr/sbin:/usr/bin "$@"; }
clean_up() {
    echo 1 >"$cgroup/cgroup.kill"
    eventually find "$cgroup" -type d -delete
}
property() { inside systemctl show meridian --value --property "$1"; }
running_version() { curl -fsS http://127.0.0.1:19379/status.json | jq -r .version; }
eventually prints 'running|degraded' inside systemctl is-system-running
inside journalctl --follow --unit meridian &>journal.log &
config=root/etc/meridian/meridian.toml

step "install"
install_package current
same "$(property ActiveState) $(property UnitFileState)" "inactive disabled"
same "$(inside stat -c '%U:%G %a' /etc/meridian /var/lib/meridian | xargs)" "root:meridian 750 meridian:meridian 700"
same "$(inside systemd-analyze verify --man=no meridian.service 2>&1)" ""
inside systemd-analyze security --threshold=20 meridian.service | tail -n 1
prints 'dry.-run' zcat root/usr/share/man/man1/meridian-move-switchover.1.gz
prints meridian inside bash -ec '. /usr/share/bash-completion/completions/meridian; complete -p'

step "the start ends when the node is ready"
inside systemctl enable --quiet --now --no-block meridian
eventually prints '^not ready' property StatusText
same "$(property ActiveState)" activating
etcd &>etcd.log &
eventually prints '^ready' property StatusText
same "$(property ActiveState)" active
etcdctl --endpoints 127.0.0.1:12379 put greeting hello
same "$(inside stat -c %U "/proc/$(property MainPID)")" meridian

step "an invalid configuration names the key, and is not retried"
echo 'colour = true' >>$config
not inside systemctl restart --quiet meridian
same "$(property ActiveState) $(property ExecMainStatus)" "failed 2"
eventually grep log.colour journal.log

step "downgrade, and run a site"
install_package previous
echo '127.0.0.1 localhost' >root/etc/hosts
inside meridian init --region us --name a --address 127.0.0.1 --client-port 12379 --endpoints http://localhost:2379 >/dev/null
inside meridian credentials app --out /etc/meridian/app >/dev/null
app=root/etc/meridian/app
export ETCDCTL_CACERT=$app/ca.crt ETCDCTL_CERT=$app/client.crt ETCDCTL_KEY=$app/client.key
cp $config edited.toml
inside systemctl start meridian
eventually etcdctl --endpoints 127.0.0.1:12379 put greeting again

step "an upgrade from $(running_version) keeps the process, the configuration and the state"
pid=$(property MainPID)
install_package current
same "$(property MainPID) $(property UnitFileState)" "$pid enabled"
cmp $config edited.toml
inside systemctl restart meridian
same "$(property StatusText) $(running_version)" "ready $VERSION"
same "$(etcdctl --endpoints 127.0.0.1:12379 get greeting --print-value-only)" again

step "a crashed node is restarted"
inside systemctl kill --kill-who=main --signal=KILL meridian
eventually prints '^1$' property NRestarts
eventually prints '^active' property ActiveState

step "remove"
remove_package
not pgrep --exact meridian
cmp $config* edited.toml
test -f root/var/lib/meridian/site/site.json
same "$(find root/usr -name '*meridian*')" ""

step "purge"
purge_package
same "$(find root/etc -name '*meridian*')" root/etc/meridian
same "$(ls root/etc/meridian)" app

step "the package, init and a start are enough"
kill %etcd
wait %etcd || true
install_as_new_user
trial=(inside meridian init --region us --name a --address 127.0.0.1 --dry-run)
inside install -d -o meridian /opt/trial /var/tmp/trial
prints "cannot see /home/etcd" "${trial[@]}" --etcd /home/etcd
prints "cannot write to /opt/trial" "${trial[@]}" --archive file:///opt/trial
prints "systemd deletes" "${trial[@]}" --archive file:///var/tmp/trial
inside meridian init --region us --name a --address 127.0.0.1 >/dev/null
inside systemctl start meridian
inside meridian credentials app --out /etc/meridian/new >/dev/null
eventually inside sh -c '. /etc/meridian/new/env; etcdctl put greeting hello'

step "the service can write a backup to a mounted directory"
inside sh -ec 'mkdir /mnt/backup; mount -t tmpfs tmpfs /mnt/backup; install -d -o meridian /mnt/backup /opt/backup'
inside systemctl restart meridian
prints ReadWritePaths inside meridian config set archive.url=file:///opt/backup
prints "systemd deletes" inside meridian config set archive.url=file:///var/tmp --dry-run
inside meridian config set archive.url=file:///mnt/backup
eventually prints "keys equal the home's" inside meridian status --details

step "the package, a token in meridian.env and a start are enough"
remove_package
purge_package
install_as_new_user
# A machine that joins through the service takes the address of its default route.
ip link add outside up type bridge
ip address add 192.0.2.1/24 dev outside
ip address add 192.0.2.2/24 dev outside
ip route add default via 192.0.2.254 src 192.0.2.1
meridian init --region us --name hub --dir hub --address 192.0.2.2 --admin-port 29379 >/dev/null
meridian run --dir hub &>hub.log &
echo "MERIDIAN_TOKEN=$(meridian token --dir hub --gateway sa --reusable | grep -o 'gateway:sa:.*')" >root/etc/meridian/meridian.env
inside systemctl start meridian
eventually prints 'sa/.* gateway +192.0.2.1 .* ready' inside meridian status
