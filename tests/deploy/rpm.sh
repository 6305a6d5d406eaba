# Tests the RPM package. On Debian, RPM's database is empty, so dependencies are not checked.

prepare_packages() {
    cp "$ARTIFACTS"/*."$(uname -m)".rpm root/root/current.rpm
    rm -r previous/DEBIAN
    mv previous/usr/share/zsh/{vendor-completions,site-functions}
    HOME=$PWD rpmbuild -bb --quiet --nodeps --define "meridian_version 0" --define "meridian_root $PWD/previous" \
        --define "_rpmdir $PWD" "$repo/deploy/package/meridian.spec"
    mv meridian-0-*.rpm root/root/previous.rpm
}
install_package() { inside HOME=/root rpm --force-debian --upgrade --oldpackage --nodeps "/root/$1.rpm"; }
install_as_new_user() { install_package current; }
remove_package() { inside HOME=/root rpm --erase meridian; }
# RPM has no purge. This is the command in docs/install.md.
purge_package() { inside rm -rf /var/lib/meridian /etc/meridian/meridian.toml.rpmsave; }

source tests/deploy/package.sh
