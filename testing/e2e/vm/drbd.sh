#!/bin/sh
# DRBD with protocol C between the guests a and b, and Linux's target (LIO) on the primary.
set -e
DEVICE=/sys/kernel/config/target/core/iblock_0/shared
TPG=/sys/kernel/config/target/iscsi/iqn.2026-11.dev.ringfence:drbd/tpgt_1

# On both servers, once.
prepare() {
    cat > /etc/drbd.conf << END
global { usage-count no; }
resource shared {
    device /dev/drbd0; disk /dev/vdd; meta-disk internal;
    # An emulated guest may need more than the default of 0.5 s to answer.
    net { protocol C; ping-timeout 50; }
    on a { address 10.0.1.11:7789; }
    on b { address 10.0.1.12:7789; }
}
END
    modprobe -a drbd target_core_mod target_core_iblock iscsi_target_mod
    mountpoint -q /sys/kernel/config || mount -t configfs none /sys/kernel/config
    # LIO saves registrations with APTPL there.
    mkdir -p "$(cat /sys/kernel/config/target/dbroot)/pr"
    drbdadm -- --force create-md shared
    drbdadm up shared
}

# Both disks are empty.
skip_first_sync() {
    until [ "$(drbdadm cstate shared)" = Connected ]; do sleep 1; done
    drbdadm -- --clear-bitmap new-current-uuid shared/0
}

# serve ADDRESS
serve() {
    drbdadm primary shared
    mkdir -p $DEVICE $TPG/lun/lun_0
    echo udev_path=/dev/drbd0 > $DEVICE/control
    echo 1 > $DEVICE/enable
    echo 5d1b7c0e-shared > $DEVICE/wwn/vpd_unit_serial
    ln -s $DEVICE $TPG/lun/lun_0/disk
    echo 0 > $TPG/attrib/authentication
    echo 1 > $TPG/attrib/generate_node_acls
    echo 1 > $TPG/attrib/cache_dynamic_acls
    echo 0 > $TPG/attrib/demo_mode_write_protect
    echo 1 > $TPG/enable
    mkdir $TPG/np/0.0.0.0:3260
    ip address add "$1/24" dev eth0
}

# stand_by ADDRESS
stand_by() {
    rmdir $TPG/np/*
    echo 0 > $TPG/enable
    ip address del "$1/24" dev eth0
    rm $TPG/lun/lun_0/disk
    rmdir $TPG/lun/lun_0 $TPG $DEVICE
    udevadm settle
    drbdadm secondary shared
}

"$@"
