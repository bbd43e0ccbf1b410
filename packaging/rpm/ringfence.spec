# Built by 'cargo xtask package' from a tree that is ready.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: ringfence
Version: %{package_version}
Release: 1
Summary: Shared virtual disks for clusters, with I/O fencing
License: Apache-2.0
URL: https://ringfence.dev/
Recommends: device-mapper
Recommends: smartmontools
Recommends: tzdata

%description
ringfence creates volumes from files, block devices and LUNs of other storage,
and exports them over iSCSI. It stores the SCSI-3 persistent reservations of
each volume on the devices, so that they survive crashes and disk failures.
It is for clustered guests, such as Pacemaker with GFS2.

This package is for the servers. Install ringfence-node on members of
fence domains, and on Pacemaker nodes that use fence_ringfence.

%install
cp -a %{tree}/. %{buildroot}/

%files
%defattr(-,root,root)
%dir /etc/ringfence
%config(noreplace) /etc/ringfence/ringfence.env
/usr/bin/ringfence
/usr/lib/ringfence
/usr/lib/systemd/system/ringfence-backup@.service
/usr/lib/systemd/system/ringfence-backup@.timer
/usr/lib/systemd/system/ringfence.service
/usr/share/bash-completion/completions/ringfence
/usr/share/doc/ringfence
/usr/share/fish/vendor_completions.d/ringfence.fish
/usr/share/man/man8/ringfence*
/usr/share/ringfence
/usr/share/zsh/site-functions/_ringfence

%post
systemctl daemon-reload >/dev/null 2>&1 || :
if /usr/lib/ringfence/copied-by-hand ringfence.service ringfence; then
    if [ "$1" -eq 1 ]; then
        systemctl preset ringfence.service >/dev/null 2>&1 || :
    else
        /usr/lib/ringfence/restart-after-upgrade || :
    fi
fi

%preun
if [ "$1" -eq 0 ]; then
    systemctl stop 'ringfence-backup@*' >/dev/null 2>&1 || :
    systemctl disable --now ringfence.service >/dev/null 2>&1 || :
fi

%postun
systemctl daemon-reload >/dev/null 2>&1 || :
