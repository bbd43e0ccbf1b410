#!/usr/bin/perl

use v5.36;

use JSON qw(encode_json);
use IO::Socket::SSL::Utils qw(PEM_file2cert CERT_asHash);
use Test::More;

use PVE::Storage::Custom::RingfencePlugin;
use Qemu;
use Rig qw(error_of run write_file);

local $ENV{PATH} = '/usr/sbin:/usr/bin';
delete local @ENV{qw(IFS CDPATH ENV BASH_ENV)};

my $plugin = 'PVE::Storage::Custom::RingfencePlugin';
my $rig    = Rig->new;
my $san    = $rig->settings( 'volume-mirrors' => 2 );
my $MIB    = 1 << 20;
my $node;

sub on_node ($name) {
    $node = "iqn.1993-08.org.debian:01:$name";
    return write_file( '/etc/iscsi/initiatorname.iscsi', "## DO NOT EDIT\n#InitiatorName=old\nInitiatorName=$node\n" );
}

sub create ( $vmid, $name = undef ) {
    return $plugin->alloc_image( 'san', $san, $vmid, 'raw', $name, 8192 );
}

sub activate ( $name, $snapshot = undef ) {
    return $plugin->activate_volume( 'san', $san, $name, $snapshot, {}, {} );
}

sub listed (@filter) {
    return [ map { $_->{volid} } @{ $plugin->list_images( 'san', $san, @filter ) } ];
}

# Runs qemu-io on the path, with this node's name. Returns whether it succeeded.
sub io ( $name, $command, $snapshot = undef ) {
    my ( $portal, $target, $lun ) = $plugin->path( $san, $name, 'san', $snapshot ) =~ m{\Aiscsi://([^/]+)/([^/]+)/(\d+)\z}x;
    my $options = "driver=iscsi,transport=tcp,portal=$portal,target=$target,lun=$lun,initiator-name=$node";
    return error_of( sub { run( 'qemu-io', $command =~ /\Aread/x ? '-r' : (), '--image-opts', '-c', $command, $options ) } ) eq 'no error';
}

# A guest as Proxmox VE 9 starts it.
sub guest ( $name, @more ) {
    activate($name);
    my $blockdev = { %{ $plugin->qemu_blockdev_options( $san, 'san', $name, '10.0', {} ) }, 'node-name' => 'disk' };
    return Qemu->new( '-blockdev', encode_json($blockdev), qw(-device virtio-scsi-pci -device), 'scsi-hd,drive=disk,share-rw=on', @more );
}

sub filled ($name) {
    my $volume = "$san->{'volume-prefix'}.$name";
    sleep 1 while $rig->cli( qw(volume show), $volume )->{origin};
    return;
}

on_node('a');

subtest 'adding the storage' => sub {
    my $add = sub ( $settings, $token = $rig->{token} ) {
        error_of( sub { $plugin->on_add_hook( 'bad', $settings, password => $token ) } );
    };
    my $fingerprint = CERT_asHash( PEM_file2cert("$rig->{folder}/tls/head.pem") )->{fingerprint_sha256};
    my $pinned      = sub ($text) { $rig->settings( 'ca-file' => undef, fingerprint => $text ) };
    like $add->( $rig->settings, undef ),                  qr/token[ ]add/x;
    like $add->( $rig->settings, 'wrong' ),                qr/\Aringfence:.*token/x;
    like $add->( $rig->settings( server => '127.0.0.2' ) ), qr/not[ ]trusted/x;
    like $add->( $rig->settings( 'ca-file' => '/none' ) ), qr/every[ ]node/x;
    like $add->( $pinned->( 'ab' x 32 ) ),                  qr/not[ ]trusted/x;
    ok !-e '/etc/pve/priv/storage/bad.pw', 'no token is left behind';
    is $add->( $pinned->($fingerprint) ), 'no error';
    $plugin->on_delete_hook( 'bad', {} );
    ok !-e '/etc/pve/priv/storage/bad.pw', 'the token is removed with the storage';

    $plugin->on_add_hook( 'san', $san, password => " $rig->{token}\r\n" );
    is $san->{shared}, 1;
    is( ( stat '/etc/pve/priv/storage/san.pw' )[2] & oct 777, oct 600 );
    my $pool = $rig->cli(qw(pool show));
    is_deeply [ $plugin->status( 'san', $san, {} ) ], [ @{$pool}{qw(size_bytes free_bytes used_bytes)}, 1 ];
};

subtest 'disks' => sub {
    is create(100), 'vm-100-disk-0';
    is create(100), 'vm-100-disk-1';
    is $rig->cli( qw(volume show), "$san->{'volume-prefix'}.vm-100-disk-0" )->{mirrors}, 2;
    like error_of( sub { create( 100, 'vm-100-disk-0' ) } ),      qr/already/x;
    like error_of( sub { create( 100, 'vm-101-disk-0' ) } ),      qr/must[ ]begin/x;
    like error_of( sub { create( 100, 'vm-100-../x' ) } ),        qr/not[ ]the[ ]name/x;
    like error_of( sub { create( 100, 'vm-100-' . 'x' x 60 ) } ), qr/longer[ ]than/x;
    like error_of( sub { $plugin->alloc_image( 'san', $san, 100, 'raw', undef, 1 << 30 ) } ), qr/free|space|room/x;
    is $plugin->rename_volume( $san, 'san', 'vm-100-disk-1', 1000, undef ), 'san:vm-1000-disk-0';
    is_deeply listed(100),                           ['san:vm-100-disk-0'];
    is_deeply listed( undef, ['san:vm-1000-disk-0'] ), ['san:vm-1000-disk-0'];

    my $other = $rig->settings;
    $plugin->on_add_hook( 'san', $other, password => $rig->{token} );
    is_deeply $plugin->list_images( 'san', $other ), [], 'another cluster with the same storage ID sees none of them';

    ok !io( 'vm-100-disk-0', 'read 0 4k' ), 'a node has no access before the activation';
    activate('vm-100-disk-0');
    ok io( 'vm-100-disk-0', 'read -P 0 0 8M' ), 'a new disk has zeroes';
};

subtest "QEMU's tools without an initiator name" => sub {
    for my $name ( create(102), create( 102, 'vm-102-cloudinit' ) ) {
        my $write = sub { run( qw(qemu-io -f raw -c), 'write 0 4k', scalar $plugin->path( $san, $name, 'san' ) ) };
        activate($name);
        is error_of($write), 'no error', "they can fill the new $name";
        $plugin->deactivate_volume( 'san', $san, $name );
        isnt error_of($write), 'no error';
        activate($name);
        is error_of($write) eq 'no error', $name eq 'vm-102-cloudinit', 'and later only a cloud-init disk';
        $plugin->free_image( 'san', $san, $name );
    }
};

subtest 'what Proxmox expects of special disks' => sub {
    my $tools = sub ( $name, @arguments ) {
        error_of( sub { run( qw(qemu-io -f raw), @arguments, scalar $plugin->path( $san, $name, 'san' ) ) } ) eq 'no error';
    };
    my ( $efi, $disk ) = ( $plugin->alloc_image( 'san', $san, 102, 'raw', undef, 528 ), create(102) );
    activate($efi);
    ok $tools->( $efi, '-c', 'write 0 4k' ), 'a new EFI disk can be filled';
    $plugin->deactivate_volume( 'san', $san, $efi );
    activate($efi);
    ok $tools->( $efi,  '-r', '-c', 'read 0 4k' ), 'an old one can be copied';
    ok !$tools->( $efi, '-c', 'write 0 4k' );
    guest($disk);
    ok !$tools->( $disk, '-r', '-c', 'read 0 4k' ), "a guest's disk is closed to them";

    my ( $missing, $owner ) = $plugin->path( $san, 'vm-102-cloudinit', 'san' );
    ok $owner == 102 && !-e $missing, 'a missing disk has an owner, and a path that leads nowhere';
    is scalar @{ listed(102) }, 2;
    ok $tools->( 'vm-102-cloudinit', '-c', 'write 0 4M' ), 'a missing cloud-init disk is created';
    $plugin->free_image( 'san', $san, s/\Asan://xr ) for @{ listed(102) };
};

subtest 'a running guest' => sub {
    my ( $name, $socket ) = ( 'vm-100-disk-0', "unix:$rig->{folder}/migration" );
    my $source = guest($name);
    $source->io( disk => 'write -P 1 0 1M' );
    $plugin->volume_snapshot( $san, 'san', $name, 'one' );
    $plugin->volume_resize( $san, 'san', $name, 16 * $MIB, 1 ) for 1, 2;
    $source->qmp( block_resize => 'node-name' => 'disk', size => 16 * $MIB );
    is $plugin->volume_size_info( $san, 'san', $name ), 16 * $MIB;
    like error_of( sub { $plugin->volume_resize( $san, 'san', $name, $MIB, 1 ) } ), qr/\Aringfence:/x;

    on_node('b');
    my $destination = guest( $name, '-incoming', $socket );
    is $source->migrate_to($socket), 'completed';
    sleep 1 while !$destination->qmp('query-status')->{running};
    undef $source;
    on_node('a');
    $plugin->deactivate_volume( 'san', $san, $name );
    $destination->io( disk => $_ ) for 'write -P 2 0 1M', 'write -P 3 15M 1M';
    ok io( $name, $_ ), $_ for 'read -P 2 0 1M', 'read -P 3 15M 1M';

    like error_of( sub { $plugin->free_image( 'san', $san, $name ) } ), qr/in[ ]use[ ]by[ ]\S+:b$/x;
    ok $plugin->volume_rollback_is_possible( $san, 'san', $name, 'one' ), 'the refused deletion has kept the snapshot';
};

subtest 'snapshots' => sub {
    my $name = 'vm-100-disk-0';
    # Another guest of the node is logged in all the time. It is started as by Proxmox VE 8.
    activate('vm-1000-disk-0');
    my $path  = $plugin->path( $san, 'vm-1000-disk-0', 'san' );
    my $other = Qemu->new( '-iscsi', "initiator-name=$node", '-drive', "file=$path,if=none,id=disk,format=raw" );
    $plugin->volume_snapshot( $san, 'san', $name, 'two' );
    activate( $name, 'one' );
    ok io( $name,  'read -P 1 0 1M', 'one' ), 'a snapshot can be read';
    ok !io( $name, 'write 0 4k',     'one' ), 'and not be written';
    for ( [ one => 1 ], [ two => 2 ] ) {
        $plugin->volume_snapshot_rollback( $san, 'san', $name, $_->[0] );
        activate($name);
        ok io( $name, "read -P $_->[1] 0 1M" ), "rolled back to $_->[0]";
    }
    is_deeply [ map { $_->{name} } @{ $rig->cli(qw(snapshot list)) } ], [qw(one two)];
    is $plugin->clone_image( $san, 'san', $name, 103, 'one' ), 'vm-103-disk-0';
    activate('vm-103-disk-0');
    ok io( 'vm-103-disk-0', 'read -P 1 0 1M' );
    filled('vm-103-disk-0');
    $plugin->volume_snapshot_delete( $san, 'san', $name, 'one' ) for 1, 2;
    like error_of( sub { $plugin->volume_rollback_is_possible( $san, 'san', $name, 'one' ) } ), qr/\Aringfence:.*one/x;
    is $plugin->free_image( 'san', $san, $name ), undef for 1, 2;
    $other->io( disk => 'write -P 9 0 4k' );
    ok io( 'vm-1000-disk-0', 'read -P 9 0 4k' ), 'the other guest was not disturbed';
};

subtest 'templates' => sub {
    is $plugin->create_base( 'san', $san, 'vm-103-disk-0' ), 'base-103-disk-0';
    activate('base-103-disk-0');
    ok !io( 'base-103-disk-0', 'write 0 4k' );
    is $plugin->clone_image( $san, 'san', 'base-103-disk-0', 104 ), 'vm-104-disk-0';
    activate('vm-104-disk-0');
    filled('vm-104-disk-0');
    $plugin->free_image( 'san', $san, 'base-103-disk-0', 1 );
    ok io( 'vm-104-disk-0', 'read -P 1 0 1M' ), 'a filled clone outlasts its template';
};

subtest 'a LUN above 255, and one of another pool' => sub {
    $rig->cli( qw(volume create), "$san->{'volume-prefix'}.vm-105-disk-0", qw(--size 4M --lun 300) );
    activate('vm-105-disk-0');
    ok io( 'vm-105-disk-0', 'write 0 4k' );
    my $stranger = Rig->new;
    $stranger->cli(qw(volume create theirs --size 4M --lun 300));
    $stranger->cli(qw(grant theirs * rw));
    local $san->{portal} = "127.0.0.1:$stranger->{portal}";
    like error_of( sub { activate('vm-105-disk-0') } ), qr/another[ ]disk/x;
};

subtest 'CHAP' => sub {
    write_file( "$rig->{folder}/secret", "correct-horse-battery\n" );
    chmod oct 600, "$rig->{folder}/secret";
    $rig->cli( qw(chap add vm1 --secret-file), "$rig->{folder}/secret" );
    $rig->crash;
    $rig->start('--no-chap-from=127.0.0.2');
    like error_of( sub { activate('vm-105-disk-0') } ), qr/--no-chap-from/x;
    $rig->crash;
    $rig->start('--no-chap-from=127.0.0.0/31');
    ok activate('vm-105-disk-0');
};

subtest 'an answer that is lost in a crash' => sub {
    my ( $request, $crashes ) = ( \&HTTP::Tiny::request, 0 );
    local *HTTP::Tiny::request = sub ( $http, $method, @rest ) {
        my $response = $request->( $http, $method, @rest );
        return $response if $method eq 'GET' || $crashes++;
        $rig->crash;
        my $lost = $request->( $http, $method, @rest );
        like error_of( sub { $plugin->status( 'san', $san ) } ), qr/no[ ]answer/x;
        $rig->start;
        return $lost;
    };
    is create(106), 'vm-106-disk-0';
    is $crashes,    2;
    is_deeply listed(106), ['san:vm-106-disk-0'];
};

$plugin->free_image( 'san', $san, s/\Asan://xr ) for @{ listed() };
is_deeply $rig->cli(qw(volume list)), [], 'nothing is left in the pool';

done_testing;
