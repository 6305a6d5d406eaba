# Tests the Debian package.

prepare_packages() {
    cp "$ARTIFACTS"/*_"$arch".deb root/root/current.deb
    sed -i 's/^Version: .*/&~previous/' previous/DEBIAN/control
    dpkg-deb -Znone --build previous root/root/previous.deb
}
install_package() { inside dpkg --install "/root/$1.deb"; }
install_as_new_user() {
    cp "$ARTIFACTS"/{install.sh,*.deb} root/root
    inside sh /root/install.sh
}
remove_package() { inside dpkg --remove meridian; }
purge_package() {
    inside dpkg --purge meridian
    # A site's data may be the last copy, so only the operator deletes it.
    test -f root/var/lib/meridian/site/site.json
    rm -r root/var/lib/meridian
}

source tests/deploy/package.sh
