# Runs the image of each architecture as its own user, with a home that it must look up in DNS.
source tests/deploy/lib.sh
need skopeo umoci dnsmasq etcd etcdctl jq
isolate
etcd &>etcd.log &
dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --local=/test/ --host-record=etcd.example.test,127.0.0.1 &>dns.log &

platforms=$(skopeo inspect --raw "oci-archive:$ARTIFACTS/meridian-$VERSION.oci.tar" | jq -er '.manifests[].platform.architecture')
for platform in $platforms; do
    step "$platform"
    unpack_image "$platform"
    root=bundle/rootfs
    same "$(sha256sum <$root/usr/bin/meridian)" \
        "$(jq -r '.metadata.component.hashes[0].content' "$ARTIFACTS"/*-"$platform".cdx.json)  -"
    user=$(jq -r '.process.user | "\(.uid):\(.gid)"' bundle/config.json)
    same "$user $(stat -c %u $root/var/lib/meridian)" "65532:65532 65532"
    arguments=$(jq -r '.process.args[]' bundle/config.json)
    mapfile -t command <<<"$arguments"
    if [ "$platform" != "$arch" ]; then
        cp "$(command -v "qemu-$(sed 's/amd64/x86_64/; s/arm64/aarch64/' <<<"$platform")-static")" $root/qemu
        command=(/qemu "${command[@]}")
    fi

    [ "$platform" != "$arch" ] || prints 'All checks passed' \
        chroot --userspec="$user" $root /usr/bin/meridian init --region us --name a --address 127.0.0.2 --dry-run

    mkdir -p $root/etc/meridian
    printf 'nameserver 127.0.0.1\nsearch example.test\n' >$root/etc/resolv.conf
    cat >$root/etc/meridian/meridian.toml <<EOF
node = { region = "us", name = "gateway-1" }
home.endpoints = ["http://etcd:2379"]
gateway.etcd.listen = "127.0.0.1:12379"
EOF
    chroot --userspec="$user" $root "${command[@]}" &>gateway.log &
    gateway=$!
    eventually etcdctl --endpoints 127.0.0.1:12379 put platform "$platform"
    eventually prints "$platform" etcdctl --endpoints 127.0.0.1:12379 get platform --consistency=s
    kill $gateway
    wait $gateway
done
