package PVE::Storage::Plugin;

# Stands in for Proxmox's base class, which Debian does not package. The plugin calls only this method of it.

use v5.36;

sub find_free_diskname ( $class, $storeid, $scfg, $vmid, @ ) {
    my %used = map { /-disk-(\d+)\z/x ? ( $1 => 1 ) : () } map { $_->{volid} } @{ $class->list_images( $storeid, $scfg, $vmid ) };
    my $number = 0;
    $number++ while $used{$number};
    return "vm-$vmid-disk-$number";
}

1;
