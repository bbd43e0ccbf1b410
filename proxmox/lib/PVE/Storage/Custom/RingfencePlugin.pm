package PVE::Storage::Custom::RingfencePlugin;

# The storage type `ringfence` for Proxmox VE. Each disk is a volume, and QEMU is the initiator.
# Later versions of Proxmox may pass more arguments, so each method ignores those that it does not know.

use v5.36;

use List::Util qw(min);

use Ringfence::Api qw(random_hex);
use Ringfence::Host;
use Ringfence::Storage;

use base qw(PVE::Storage::Plugin);

my $NEWEST_API = 15;
my $STATUS_S   = 2;

# Proxmox allows no dot in the name of a snapshot, so this is never one of its own.
my $TEMPLATE_SNAPSHOT = 'proxmox.template';

# Proxmox gives no initiator name to the programs that restore a backup, write a cloud-init image or copy an EFI disk. So they use
# QEMU's default. That name may write to a new disk until a guest uses it, and to a cloud-init disk. It may read an EFI disk.
my $QEMU_TOOLS     = 'iqn.2008-11.org.linux-kvm';
my $EFI_MAX_BYTES  = 1 << 20;
my $CLOUD_INIT     = qr/\Avm-\d+-cloudinit\z/x;
my $CLOUD_INIT_KIB = 4096;

# Proxmox warns about a plugin with an older version than its own, and refuses a newer one.
sub api (@) {
    my $version = PVE::Storage->can('APIVER');
    return $version ? min( $version->(), $NEWEST_API ) : $NEWEST_API;
}

sub type (@) {
    return 'ringfence';
}

sub plugindata (@) {
    return {
        content                => [ { images => 1, none => 1 }, { images => 1 } ],
        format                 => [ { raw    => 1 },            'raw' ],
        'sensitive-properties' => { password => 1 },
    };
}

sub properties (@) {
    return {
        'ca-file' => {
            description => "The CA of the daemon's certificate, in a PEM file that every node has.",
            type        => 'string',
            pattern     => '/.+',
        },
        'volume-prefix' => {
            description => "What the names of this storage's volumes begin with. By default, a new one is chosen.",
            type        => 'string',
            pattern     => '[a-z0-9][a-z0-9-]{0,15}',
        },
        'volume-mirrors' => { description => 'The number of copies of a new disk.', type => 'integer', minimum => 1 },
        'volume-devices' => {
            description => 'The devices of the pool that store new disks, separated by commas.',
            type        => 'string',
            pattern     => '[\w.-]+(?:,[\w.-]+)*',
        },
        'volume-writes' => {
            description => 'When a write to a new disk is acknowledged.',
            type        => 'string',
            enum        => [qw(durable cached)],
        },
        'snapshot-reserve' => {
            description => 'Take room for the whole disk with each snapshot, so that a full pool loses none.',
            type        => 'boolean',
        },
    };
}

sub options (@) {
    my @optional = qw(
      port password fingerprint ca-file portal volume-mirrors volume-devices volume-writes snapshot-reserve
      nodes disable content format shared bwlimit
    );
    return { server => {}, 'volume-prefix' => { fixed => 1, optional => 1 }, map { $_ => { optional => 1 } } @optional };
}

# The prefix has a random part. Otherwise two clusters on one pool would delete each other's disks, as their VMIDs are the same.
sub on_add_hook ( $class, $storeid, $scfg, %sensitive ) {
    my $token = Ringfence::Host::clean_token( $sensitive{password} );
    $scfg->{'volume-prefix'} //= substr( lc($storeid) =~ tr/a-z0-9//cdr, 0, 4 ) . random_hex(3);
    $scfg->{shared} //= 1;
    Ringfence::Storage->new( $storeid, $scfg, $token )->pool( once_s => 5 * $STATUS_S );
    return Ringfence::Host::save_token( $storeid, $token );
}

sub on_update_hook ( $class, $storeid, $update, %sensitive ) {
    return if !exists $sensitive{password};
    return Ringfence::Host::save_token( $storeid, Ringfence::Host::clean_token( $sensitive{password} ) );
}

sub on_delete_hook ( $class, $storeid, @ ) {
    return Ringfence::Host::remove_token($storeid);
}

sub get_identity ( $class, $scfg, $storeid, @ ) {
    my $storage = Ringfence::Storage->new( $storeid, $scfg );
    return ( $storage->pool->{uuid} // die "the pool has no device yet\n" ) . q{/} . $storage->prefix;
}

sub status ( $class, $storeid, $scfg, @ ) {
    my $pool = Ringfence::Storage->new( $storeid, $scfg )->pool( once_s => $STATUS_S );
    return ( @{$pool}{qw(size_bytes free_bytes used_bytes)}, 1 );
}

sub activate_storage (@) {
    return 1;
}

sub deactivate_storage (@) {
    return 1;
}

sub parse_volname ( $class, $volname, @ ) {
    my ( $name, $kind, $vmid ) = $volname =~ /\A((vm|base)-(\d+)-[\w.-]+)\z/ax
      or die "'$volname' is not the name of a disk; it must be like vm-100-disk-0\n";
    return ( 'images', $name, $vmid, undef, undef, $kind eq 'base', 'raw' );
}

sub _is_template ( $class, $volname ) {
    return ( $class->parse_volname($volname) )[5];
}

sub list_images ( $class, $storeid, $scfg, $vmid = undef, $vollist = undef, @ ) {
    my $volumes = Ringfence::Storage->new( $storeid, $scfg )->volumes;
    my %wanted  = map { $_ => 1 } @{ $vollist // [] };
    my @images;
    for my $name ( sort keys %{$volumes} ) {
        my ($owner) = $name =~ /\A(?:vm|base)-(\d+)-./ax or next;
        next if $vollist ? !$wanted{"$storeid:$name"} : defined $vmid && $vmid ne $owner;
        push @images, { volid => "$storeid:$name", vmid => $owner, format => 'raw', size => _size( $volumes->{$name} ) };
    }
    return \@images;
}

sub _size ($volume) {
    my ($bytes) = $volume->{size_bytes} =~ /\A(\d+)\z/ax or die "the daemon sent an invalid size\n";
    return 0 + $bytes;
}

sub volume_size_info ( $class, $scfg, $storeid, $volname, @ ) {
    my $volume = Ringfence::Storage->new( $storeid, $scfg )->volume($volname);
    my $size   = _size($volume);
    return wantarray ? ( $size, 'raw', $volume->{allocated_bytes} // $size, undef ) : $size;
}

# Proxmox also asks for the path of a disk that is missing, and must be able to go on. It then gets one that cannot be opened.
# It writes a new cloud-init disk to the path that it got before it created that disk, so that one is created here.
sub path ( $class, $scfg, $volname, $storeid, $snapname = undef, @ ) {
    my ( $type, undef, $vmid ) = $class->parse_volname($volname);
    my $storage = Ringfence::Storage->new( $storeid, $scfg );
    my $exists  = $storage->volume( $volname, accept => ['not-found'] );
    $exists ||= $class->alloc_image( $storeid, $scfg, $vmid, 'raw', $volname, $CLOUD_INIT_KIB )
      if $volname =~ $CLOUD_INIT && !wantarray;
    my $path = "/dev/null/missing/$storeid/$volname";
    $path = 'iscsi://' . join q{/}, $storage->address( $snapname ? $storage->view( $volname, $snapname ) : $volname ) if $exists;
    return wantarray ? ( $path, $vmid, $type ) : $path;
}

# Proxmox VE 9 calls this when it gives the disk to a guest.
sub qemu_blockdev_options ( $class, $scfg, $storeid, $volname, $machine_version = undef, $options = undef, @ ) {
    my ( $storage, $snapname ) = ( Ringfence::Storage->new( $storeid, $scfg ), $options && $options->{'snapshot-name'} );
    my $name = $snapname ? $storage->view( $volname, $snapname ) : $volname;
    $storage->remove_grant( $name, $QEMU_TOOLS ) if $name !~ $CLOUD_INIT && _tools_access( $storage, $name ) eq 'rw';
    my ( $portal, $target, $lun ) = $storage->address($name);
    return {
        driver           => 'iscsi',
        transport        => 'tcp',
        portal           => $portal,
        target           => $target,
        lun              => 0 + $lun,
        'initiator-name' => Ringfence::Host::initiator(),
    };
}

sub _tools_access ( $storage, $name ) {
    return $storage->grants($name)->{$QEMU_TOOLS} // 'none';
}

sub alloc_image ( $class, $storeid, $scfg, $vmid, $format, $name, $size_kib, @ ) {
    die "storage '$storeid' has only raw disks, not $format\n" if $format ne 'raw';
    $name ||= $class->find_free_diskname( $storeid, $scfg, $vmid, $format );
    die "the name of a disk of VM $vmid must begin with vm-$vmid-\n" if $name !~ /\Avm-\Q$vmid\E-/x;
    $class->parse_volname($name);
    Ringfence::Storage->new( $storeid, $scfg )->create( $name, $size_kib * 1024, grants => { $QEMU_TOOLS => 'rw' } );
    return $name;
}

# Proxmox would run a returned value as a task.
sub free_image ( $class, $storeid, $scfg, $volname, @ ) {
    $class->parse_volname($volname);
    Ringfence::Storage->new( $storeid, $scfg )->remove($volname);
    return;
}

sub activate_volume ( $class, $storeid, $scfg, $volname, $snapname = undef, @ ) {
    my $storage   = Ringfence::Storage->new( $storeid, $scfg );
    my $initiator = Ringfence::Host::initiator();
    my $access    = $class->_is_template($volname) || $snapname ? 'ro' : 'rw';
    my $name      = $snapname ? $storage->view( $volname, $snapname ) : $volname;
    $storage->grant( $name, $initiator, $access );
    if ( $name =~ $CLOUD_INIT ) {
        $storage->grant( $name, $QEMU_TOOLS, $access );
    }
    elsif ( $storage->volume($name)->{size_bytes} <= $EFI_MAX_BYTES && _tools_access( $storage, $name ) eq 'none' ) {
        $storage->grant( $name, $QEMU_TOOLS, 'ro' );
    }
    $storage->check_lun( $name, $initiator );
    return 1;
}

# The node keeps its grant. Another task of this node may still use the disk, and Proxmox does not say so.
sub deactivate_volume ( $class, $storeid, $scfg, $volname, $snapname = undef, @ ) {
    Ringfence::Storage->new( $storeid, $scfg )->remove_grant( $volname, $QEMU_TOOLS ) if !$snapname;
    return 1;
}

sub volume_resize ( $class, $scfg, $storeid, $volname, $size_bytes, $running = undef, $snapname = undef, @ ) {
    die "a snapshot cannot be resized\n" if $snapname;
    Ringfence::Storage->new( $storeid, $scfg )->grow( $volname, $size_bytes );
    return 1;
}

sub rename_volume ( $class, $scfg, $storeid, $volname, $vmid, $new_name = undef, @ ) {
    $new_name ||= $class->find_free_diskname( $storeid, $scfg, $vmid, 'raw' );
    die "a disk cannot be renamed to or from a template's\n" if grep { $class->_is_template($_) } $volname, $new_name;
    Ringfence::Storage->new( $storeid, $scfg )->rename_to( $volname, $new_name );
    return "$storeid:$new_name";
}

sub volume_snapshot ( $class, $scfg, $storeid, $volname, $snapname, @ ) {
    Ringfence::Storage->new( $storeid, $scfg )->take_snapshot( $volname, $snapname, $scfg->{'snapshot-reserve'} );
    return;
}

# Proxmox asks about all disks before it rolls back the first one.
sub volume_rollback_is_possible ( $class, $scfg, $storeid, $volname, $snapname, @ ) {
    my $snapshot = Ringfence::Storage->new( $storeid, $scfg )->snapshot( $volname, $snapname );
    return 1 if $snapshot->{state} eq 'good';
    die "snapshot $snapname of $volname is $snapshot->{state}: " . ( $snapshot->{reason} // 'see its volume' ) . "\n";
}

sub volume_snapshot_rollback ( $class, $scfg, $storeid, $volname, $snapname, @ ) {
    Ringfence::Storage->new( $storeid, $scfg )->roll_back( $volname, $snapname );
    return;
}

sub volume_snapshot_delete ( $class, $scfg, $storeid, $volname, $snapname, @ ) {
    Ringfence::Storage->new( $storeid, $scfg )->remove_snapshot( $volname, $snapname );
    return;
}

# The rename is the last step, so a failure leaves an ordinary disk. The next try replaces the snapshot, which may be stale.
sub create_base ( $class, $storeid, $scfg, $volname, @ ) {
    die "$volname is already the disk of a template\n" if $class->_is_template($volname);
    my ( $storage, $new_name ) = ( Ringfence::Storage->new( $storeid, $scfg ), $volname =~ s/\Avm-/base-/xr );
    $storage->remove_snapshot( $volname, $TEMPLATE_SNAPSHOT );
    $storage->take_snapshot( $volname, $TEMPLATE_SNAPSHOT, 0 );
    $storage->remove_grants($volname);
    $storage->rename_to( $volname, $new_name );
    return $new_name;
}

# A job fills the clone. Afterwards it does not depend on the original, so its name does not mention that.
sub clone_image ( $class, $scfg, $storeid, $volname, $vmid, $snapname = undef, @ ) {
    my $is_template = $class->_is_template($volname);
    die "only a template or a snapshot can be cloned\n" if !$is_template && !$snapname;
    my $name = $class->find_free_diskname( $storeid, $scfg, $vmid, 'raw' );
    Ringfence::Storage->new( $storeid, $scfg )->clone( $volname, $snapname || $TEMPLATE_SNAPSHOT, $name, $is_template );
    return $name;
}

sub volume_has_feature ( $class, $scfg, $feature, $storeid, $volname, $snapname = undef, @ ) {
    my %features = (
        current  => [qw(snapshot template copy sparseinit rename)],
        template => [qw(clone copy sparseinit)],
        snapshot => [qw(clone copy)],
    );
    my $kind = $snapname ? 'snapshot' : $class->_is_template($volname) ? 'template' : 'current';
    return scalar grep { $_ eq $feature } @{ $features{$kind} };
}

1;
