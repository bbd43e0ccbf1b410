# The last step of building the Debian 13 image. It runs in the chroot.
set -e
# The scenarios start these after the network is up, and write the configuration of the guide.
systemctl disable iscsid.service iscsid.socket open-iscsi.service multipathd.service multipathd.socket lvm2-monitor.service
rm /etc/multipath.conf
# These would only make each emulated boot longer.
systemctl mask ldconfig.service systemd-hwdb-update.service systemd-journal-catalog-update.service systemd-binfmt.service
# The scenarios create their own cluster.
rm -f /etc/corosync/corosync.conf
