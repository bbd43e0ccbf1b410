#!/usr/bin/perl

# New disks while one of the pool's two devices has failed.

use v5.36;

use Test::More;

use PVE::Storage;
use PVE::Storage::Custom::RingfencePlugin;
use Rig qw(error_of write_file);

local $ENV{PATH} = '/usr/sbin:/usr/bin';
delete local @ENV{qw(IFS CDPATH ENV BASH_ENV)};

my $plugin = 'PVE::Storage::Custom::RingfencePlugin';
my $rig    = Rig->new;
my $san    = $rig->settings( 'volume-mirrors' => 2, 'volume-prefix' => 'p' );
write_file( '/etc/iscsi/initiatorname.iscsi', "InitiatorName=iqn.1993-08.org.debian:01:a\n" );
$plugin->on_add_hook( 'san', $san, password => $rig->{token} );
$rig->cli(qw(device fail d2));

my $create    = sub () { $plugin->alloc_image( 'san', $san, 100, 'raw', undef, 8192 ) };
my $available = sub () { ( $plugin->status( 'san', $san, {} ) )[1] };
is $available->(), 0, 'there is no room for two copies';
like error_of($create), qr/--ringfence-allow-degraded[ ]1/x, 'the refusal names the option';

$san->{'ringfence-allow-degraded'} = 1;
cmp_ok $available->(), '>', 900 << 20, 'with the option, the remaining device counts';
$create->();
is $rig->cli(qw(volume list))->[0]{missing_copies}, 1, 'the new disk waits for its second copy';

done_testing;
