package Ringfence::Storage;

# One Proxmox storage: the volumes of a pool whose names begin with its prefix and a dot.
# The methods take names without the prefix. Values from the daemon are checked before they reach a command line.

use v5.36;

use JSON        ();
use List::Util  qw(first);
use Time::HiRes qw(sleep);

use Ringfence::Api qw(escape now);
use Ringfence::Host;

my $NAME_MAX   = 64;
my $PAGE       = 200;
my $BLOCK      = 4096;
my $POLL_S     = 0.2;
my $FILLING_S  = 10;
my $STALLED_S  = 60;
my $LOGOUT_S   = 15;
my $INQUIRY_S  = 20;
my $SERIAL_VPD = 128;

sub new ( $class, $storeid, $scfg, $token = Ringfence::Host::token($storeid) ) {
    my $api = Ringfence::Api->new( %{$scfg}{qw(server port fingerprint)}, ca_file => $scfg->{'ca-file'}, token => $token );
    my $prefix = $scfg->{'volume-prefix'} // die "storage '$storeid' has no volume-prefix; add it again with 'pvesm add'\n";
    return bless { api => $api, scfg => $scfg, prefix => $prefix }, $class;
}

sub prefix ($self) {
    return $self->{prefix};
}

sub pool ( $self, %options ) {
    return $self->{api}->call( GET => '/pool', %options );
}

sub full_name ( $self, $name ) {
    my $full = "$self->{prefix}.$name";
    die "the volume name '$full' is longer than $NAME_MAX characters; use a shorter name\n" if length $full > $NAME_MAX;
    return $full;
}

sub _call ( $self, $method, $name, $rest = q{}, %options ) {
    return $self->{api}->call( $method, '/volumes/' . escape( $self->full_name($name) ) . $rest, %options );
}

sub volume ( $self, $name, %options ) {
    return $self->_call( GET => $name, q{}, %options );
}

# The volumes whose names begin with $start, as a hash from the name to the volume.
sub volumes ( $self, $start = q{} ) {
    my ( $after, %found ) = ("$self->{prefix}.$start");
    while ( my @page = @{ $self->{api}->call( GET => "/volumes?limit=$PAGE&after=" . escape($after) ) } ) {
        for my $volume (@page) {
            my ($name) = $volume->{name} =~ /\A\Q$self->{prefix}\E[.](\Q$start\E[\w.-]*)\z/ax or return \%found;
            $found{$name} = $volume;
        }
        $after = $page[-1]{name};
    }
    return \%found;
}

sub _whole_blocks ($bytes) {
    return $bytes + -$bytes % $BLOCK;
}

# The arguments for a new volume, with the storage's settings.
sub _new_volume ( $self, $name, $bytes ) {
    my ( $mirrors, $devices, $writes ) = @{ $self->{scfg} }{qw(volume-mirrors volume-devices volume-writes)};
    return {
        name       => $self->full_name($name),
        size_bytes => _whole_blocks($bytes),
        $mirrors ? ( shape  => { mirrors => 0 + $mirrors } ) : (),
        $devices ? ( on     => [ split /,/x, $devices ] )    : (),
        $writes  ? ( writes => $writes )                     : (),
    };
}

sub create ( $self, $name, $bytes, %more ) {
    return $self->{api}->call( POST => '/volumes', body => { %{ $self->_new_volume( $name, $bytes ) }, %more } );
}

sub grow ( $self, $name, $bytes ) {
    my $to = _whole_blocks($bytes);
    return if $self->volume($name)->{size_bytes} == $to;
    return $self->_call( POST => $name, '/grow', body => { growth => { to => $to } } );
}

sub rename_to ( $self, $name, $new_name ) {
    return $self->_call( POST => $name, '/rename', body => { new_name => $self->full_name($new_name) } );
}

# Deletes a volume with its snapshots. Nothing is deleted while a guest uses it.
sub remove ( $self, $name ) {
    my $volume = $self->volume( $name, accept => ['not-found'] ) // return;
    # The session of a node that has died lasts for 12 s.
    my $deadline = now() + $LOGOUT_S;
    while ( my @users = @{ $volume->{in_use_by} // [] } ) {
        die "volume $volume->{name} is in use by @users\n" if now() > $deadline;
        sleep $POLL_S;
        $volume = $self->volume($name);
    }
    my $snapshots = $self->{api}->call( GET => '/snapshots?volume=' . escape( $volume->{name} ) );
    for my $snapshot ( @{$snapshots} ) {
        my @clones = grep { $_ ne $self->full_name( _view_of($snapshot) ) } @{ $snapshot->{used_by} // [] };
        die "volume $volume->{name} is still read by @clones; wait until each clone is filled, or delete it\n" if @clones;
    }
    $self->remove_snapshot( $name, $_->{name} ) for @{$snapshots};
    return $self->_call( DELETE => $name, q{}, accept => ['not-found'] );
}

sub grant ( $self, $name, $initiator, $access ) {
    return $self->_call( PUT => $name, '/grants/' . escape($initiator), body => { access => $access } );
}

# A hash from each initiator that has access to `ro` or `rw`.
sub grants ( $self, $name ) {
    my @grants = grep { $_->{access} ne 'none' } @{ $self->_call( GET => $name, '/grants' )->{grants} };
    return { map { @{$_}{qw(initiator access)} } @grants };
}

# Returns when the initiator's I/O has ended. Its keys stay.
sub remove_grant ( $self, $name, $initiator ) {
    return $self->_call( DELETE => $name, '/grants/' . escape($initiator), accept => ['not-found'] );
}

sub remove_grants ( $self, $name ) {
    $self->remove_grant( $name, $_ ) for keys %{ $self->grants($name) };
    return;
}

sub snapshot ( $self, $name, $snapshot, %options ) {
    return $self->_call( GET => $name, '/snapshots/' . escape($snapshot), %options );
}

sub take_snapshot ( $self, $name, $snapshot, $reserve ) {
    my $deadline = now() + $FILLING_S;
    while ( ( my $volume = $self->volume($name) )->{origin} ) {
        die "the clone $volume->{name} is still being filled; try again after 'ringfence job wait $volume->{name}'\n"
          if now() > $deadline;
        sleep $POLL_S;
    }
    my $body = { name => $snapshot, volumes => [ $self->full_name($name) ], reserve => $reserve ? JSON::true : JSON::false };
    return $self->{api}->call( POST => '/snapshots', body => $body );
}

sub _on_snapshot ( $self, $action, $name, $snapshot ) {
    my $body = { volumes => [ $self->full_name($name) ] };
    return $self->{api}->call( POST => '/snapshots/' . escape($snapshot) . "/$action", body => $body );
}

sub remove_snapshot ( $self, $name, $snapshot ) {
    my $found = $self->snapshot( $name, $snapshot, accept => ['not-found'] ) // return;
    $self->_call( DELETE => _view_of($found), q{}, accept => ['not-found'] ) if @{ $found->{used_by} // [] };
    return $self->_on_snapshot( delete => $name, $snapshot );
}

# The guest must be stopped. All of a node's guests log in with its name, and the daemon refuses a rollback while a name with
# access is logged in. So the grants are removed first, and the next activation gives them again.
sub roll_back ( $self, $name, $snapshot ) {
    $self->remove_grants($name);
    my ($undo) = @{ $self->_on_snapshot( rollback => $name, $snapshot ) };
    my $moving = now();
    while ( my $rollback = $self->volume($name)->{snapshots}{rollback} ) {
        $moving = now() if !$rollback->{stalled};
        die "the rollback of $name has stalled, and continues when the cause is fixed: $rollback->{stalled}\n"
          if now() > $moving + $STALLED_S;
        sleep $POLL_S;
    }
    # Proxmox does not know this snapshot, so nobody would ever delete it.
    return $self->remove_snapshot( $name, $undo->{name} );
}

sub _clone ( $self, $name, $snapshot, $body, %options ) {
    return $self->_call( POST => $name, '/snapshots/' . escape($snapshot) . '/clone', body => $body, %options );
}

# A snapshot of a volume that nobody writes to needs no room.
sub clone ( $self, $name, $snapshot, $new_name, $is_read_only ) {
    my $body = { new => $self->_new_volume( $new_name, 0 ), no_reserve => $is_read_only ? JSON::true : JSON::false };
    return $self->_clone( $name, $snapshot, $body );
}

sub _view_of ($snapshot) {
    my ($uuid) = $snapshot->{uuid} =~ /\A([[:xdigit:]-]{36})\z/x or die "the daemon sent an invalid UUID\n";
    return "view-$uuid";
}

# The name of a read-only volume that shows a snapshot. It stays until the snapshot is deleted, because another task may use it.
sub view ( $self, $name, $snapshot ) {
    my $found = $self->snapshot( $name, $snapshot );
    my $view  = _view_of($found);
    my $new   = { name => $self->full_name($view), size_bytes => 0 };
    $self->_clone( $name, $snapshot, { new => $new, view => JSON::true }, accept => ['exists'] )
      if !grep { $_ eq $new->{name} } @{ $found->{used_by} // [] };
    return $view;
}

# The storage's own setting, or the portal at the address of the API, or else the first one.
sub _portal ( $self, @portals ) {
    my $server = $self->{scfg}{server};
    my $host   = $server =~ /:/x ? "[$server]" : $server;
    s/\A(?:0[.]0[.]0[.]0|\[::\]):/$host:/x for @portals;
    return $self->{scfg}{portal} // ( first { /\A\Q$host\E:/x } @portals ) // $portals[0];
}

# Returns the portal, the target and the LUN of a volume.
sub address ( $self, $name ) {
    my $iscsi = $self->_call( GET => $name, '/connection' )->{iscsi};
    my $text  = join q{/}, $self->_portal( @{ $iscsi->{portals} } ) // q{}, @{$iscsi}{qw(target lun)};
    my @parts = $text =~ m{\A([][\w.:-]+)/([\w.:-]+)/(\d+)\z}ax;
    return @parts ? @parts : die "QEMU cannot use the iSCSI address of volume $name\n";
}

# Logs in as QEMU will, and checks that the LUN is this volume. QEMU compares nothing, and the portal could be another pool's.
sub check_lun ( $self, $name, $initiator ) {
    my $url     = 'iscsi://' . join q{/}, $self->address($name);
    my @inquiry = ( 'timeout', $INQUIRY_S, 'iscsi-inq', '-i', $initiator, '-e', 1, '-c', $SERIAL_VPD, $url );
    my ( $succeeded, $text ) = Ringfence::Host::run( \@inquiry, with_errors => 1 );
    my ($serial) = $text =~ /^Unit[ ]Serial[ ]Number:\[(.*)\]$/mx;
    if ( !$succeeded || !defined $serial ) {
        my $advice = "'ringfence events' may show why";
        $advice = 'the pool requires CHAP, so start the daemon with --no-chap-from and the addresses of the nodes; '
          . q{with a tenant's token, use 'ringfence tenant set --from' instead}
          if $text =~ /Authentication[ ]failure/x;
        my $said = join q{ }, split q{ }, $text;
        die "$initiator cannot reach $url (" . ( $said || 'no answer' ) . "); $advice\n";
    }
    die "$url is not the volume $name, but another disk; check the storage's --portal\n"
      if $serial ne $self->volume($name)->{serial};
    return;
}

1;
