package Ringfence::Args;

# The QEMU arguments of shared disks, in the `args:` line of a guest's configuration. All other arguments are left as they are.

use v5.36;

use List::Util qw(first);

# Proxmox gives every guest the bridge pci.2, and puts nothing at this address. A fixed address keeps live migration working.
my $CONTROLLER = '-device virtio-scsi-pci,id=ringfence,bus=pci.2,addr=0x1e';
my $SLOTS      = 256;

my $DRIVE  = qr/-drive\s+(if=none,id=ringfence[.]\S+)/x;
my $DEVICE = qr/-device\s+(scsi-block,bus=ringfence[.]0,\S+)/x;

# Returns the other arguments, and the shared disks. Each is a hash of volume, slot, portal, target, lun and initiator.
sub parse ($args) {
    my @disks;
    while ( $args =~ s/(?:\A|\s+)$DRIVE\s+$DEVICE//x ) {
        my %option = "$1,$2" =~ /([\w.-]+)=([^,]*)/gx;
        my %disk   = map { $_ => $option{"file.$_"} } qw(portal target lun);
        @disk{qw(volume slot initiator)} = ( $option{id} =~ s/\Aringfence[.]//xr, @option{qw(scsi-id file.initiator-name)} );
        push @disks, \%disk;
    }
    $args =~ s/(?:\A|\s+)\Q$CONTROLLER\E(?!\S)//x;
    die "the arguments of a shared disk were edited by hand; remove them from 'args:', and share the disk again\n"
      if $args =~ /(?:id|bus|drive)=ringfence(?![\w-])/x || grep { !defined } map { values %{$_} } @disks;
    return ( $args =~ s/\A\s+//xr, @disks );
}

sub free_slot (@disks) {
    my %used = map { $_->{slot} => 1 } @disks;
    return ( first { !$used{$_} } 0 .. $SLOTS - 1 ) // die "a guest has at most $SLOTS shared disks\n";
}

sub _disk ($disk) {
    my $id = "ringfence.$disk->{volume}";
    return
        "-drive if=none,id=$id,format=raw,cache=none,file.driver=iscsi,file.transport=tcp,"
      . "file.portal=$disk->{portal},file.target=$disk->{target},file.lun=$disk->{lun},file.initiator-name=$disk->{initiator} "
      . "-device scsi-block,bus=ringfence.0,scsi-id=$disk->{slot},lun=0,drive=$id";
}

sub render ( $others, @disks ) {
    return join q{ }, length $others ? $others : (), @disks ? $CONTROLLER : (), map { _disk($_) } @disks;
}

1;
