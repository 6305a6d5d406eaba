# Packs the tree that `cargo xtask dist` has prepared.

# Leave the files as they are.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# Record nothing about the build machine.
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _binary_payload w6.gzdio
%define _rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm

Name: meridian
Version: %{meridian_version}
Release: 1
Summary: Multi-region gateway and mirror for etcd
License: Apache-2.0
AutoReqProv: no
Requires(pre): /usr/sbin/useradd
Provides: bundled(etcd)
Provides: user(meridian), group(meridian)

%description
Meridian serves one etcd keyspace in several regions, keeps standby clusters
at the same revisions, and moves the home cluster between regions.

%install
mkdir -p %{buildroot}/var/lib/meridian
cp -R %{meridian_root}/. %{buildroot}

%pre
getent group meridian >/dev/null || groupadd --system meridian
getent passwd meridian >/dev/null ||
    useradd --system --gid meridian --home-dir /var/lib/meridian --shell /sbin/nologin meridian

%post
# Does not start or restart the service: the operator restarts one node at a time.
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
if [ "$1" = 1 ]; then
    echo "Run 'meridian init' or 'meridian join', then: systemctl enable --now meridian"
else
    echo "Meridian was not restarted. See /usr/share/doc/meridian/docs/upgrade.md."
fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now meridian.service || true
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true

%files
%defattr(-, root, root)
%dir %attr(0750, root, meridian) /etc/meridian
%config(noreplace) /etc/meridian/meridian.toml
%dir %attr(0700, meridian, meridian) /var/lib/meridian
/usr/bin/meridian
/usr/lib/meridian
/usr/lib/systemd/system/meridian.service
/usr/lib/sysusers.d/meridian.conf
/usr/share/bash-completion/completions/meridian
/usr/share/fish/vendor_completions.d/meridian.fish
/usr/share/zsh/site-functions/_meridian
/usr/share/doc/meridian
/usr/share/man/man1/meridian*
