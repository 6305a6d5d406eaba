# Tests the Debian package.

prepare_packages() {
    cp "$ARTIFACTS"/*_"$arch".deb root/root/current.deb
    sed -i 's/^Version: .*/&~previous/' previous/DEBIAN/control
    dpkg-deb -Znone --build previous root/root/previous.deb
}
install_package() { inside dpkg --install "/root/$1.deb"; }
remove_package() { inside dpkg --remove meridian; }
purge_package() { inside dpkg --purge meridian; }

source tests/deploy/package.sh
