package Ringfence::Storage;

# One Proxmox storage: the volumes of a pool whose names begin with its prefix and a dot.
# The methods take names without the prefix. Values from the daemon are checked before they reach a command line.

use v5.36;

use Digest::SHA qw(sha256_hex);
use JSON        ();
use List::Util  qw(first uniq);
use Time::HiRes qw(sleep);

use Ringfence::Api qw(escape now);
use Ringfence::Host;
use Ringfence::Portals;

my $NAME_MAX   = 63;
my $PAGE       = 200;
my $SECTOR     = 512;
my $BLOCK      = 4096;
my $POLL_S     = 0.2;
my $FILLING_S  = 10;
my $STALLED_S  = 60;
my $READING_S  = 3600;
my $LOGOUT_S   = 15;
my $INQUIRY_S  = 20;
my $SERIAL_VPD = 128;
my $BRIEFLY_S  = 3;

# QEMU's default initiator name. Every QEMU has it.
my $ANY_QEMU = 'iqn.2008-11.org.linux-kvm';

# How an older daemon refuses a size in sectors, and an argument that it does not know.
my $NEEDS_BLOCKS = qr/multiple[ ]of[ ]4096/x;
my $TOO_NEW      = qr/has[ ]no[ ]parameter/x;

# After a failover, the daemon repeats no rename. Nor does it repeat a request for a snapshot whose name another task has used
# since, even for another disk. Proxmox locks the guest, so it is safe to look at the disk and to ask again.
my $NOT_REPEATED = 'interrupted';

# A task would wait for a dead server at each start, so the node remembers which one has answered last.
sub _last_server_file ($storeid) {
    return "/run/ringfence-pve/servers/$storeid";
}

sub new ( $class, $storeid, $scfg, $token = Ringfence::Host::token($storeid) ) {
    my @servers = ( $scfg->{server}, split /,/x, $scfg->{'more-servers'} // q{} );
    my $known   = @servers > 1 && Ringfence::Host::read_file( _last_server_file($storeid) ) || q{};
    @servers = uniq( ( grep { "$_\n" eq $known } @servers ), @servers );
    my $api = Ringfence::Api->new( %{$scfg}{qw(port fingerprint)}, servers => \@servers, ca_file => $scfg->{'ca-file'}, token => $token );
    my $prefix = $scfg->{'volume-prefix'} // die "storage '$storeid' has no volume-prefix; add it again with 'pvesm add'\n";
    return bless { api => $api, scfg => $scfg, prefix => $prefix, storeid => $storeid }, $class;
}

sub _ask ( $self, @request ) {
    my ( $api, $before ) = ( $self->{api}, $self->{api}->server );
    my $answer = $api->call(@request);
    Ringfence::Host::write_file( _last_server_file( $self->{storeid} ), $api->server ) if $api->server ne $before;
    return $answer;
}

sub id ($self) {
    return $self->{storeid};
}

sub volid ( $self, $name ) {
    return "$self->{storeid}:$name";
}

# The user and the secret with which the node logs in, or nothing.
sub chap ($self) {
    my ( $user, $storeid ) = ( $self->{scfg}{'chap-user'} // return, $self->{storeid} );
    my $secret = Ringfence::Host::chap_secret($storeid);
    return ( $user, $secret // die "storage '$storeid' has no CHAP secret; set one with 'pvesm set $storeid --chap-password SECRET'\n" );
}

sub prefix ($self) {
    return $self->{prefix};
}

# The daemon's pool, whichever that is. Its `uuid` is undef if the daemon has none.
sub any_pool ( $self, %options ) {
    return $self->_ask( GET => '/pool', %options );
}

# Dies if the storage names several servers, but its guests would depend on one. A tenant cannot list the pool addresses. It gets
# the daemon's warning when a guest starts, and so does a storage that exists already.
sub check_failover ($self) {
    my $scfg = $self->{scfg};
    return if !$scfg->{'more-servers'} || $scfg->{portal} || ( $scfg->{attach} // 'qemu' ) ne 'qemu';
    return if @{ $self->_ask( GET => '/pool/addresses', accept => [qr/./x] ) // return };
    die "QEMU has only one path, so --more-servers does not let a guest survive the loss of a server; "
      . "run 'ringfence pool address add', or use --attach iscsi\n";
}

# The storage's pool. A storage that knows none yet takes the daemon's.
sub pool ( $self, %options ) {
    my ( $pool, $storeid ) = ( $self->any_pool(%options), $self->{storeid} );
    my ($found) = ( $pool->{uuid} // q{} ) =~ /\A([[:xdigit:]-]{36})\z/x
      or die "the daemon of storage '$storeid' has no pool; run 'ringfence pool import' there, or add a device to a new one\n";
    my $known = Ringfence::Host::pool($storeid);
    Ringfence::Host::save_pool( $storeid, $known = $found ) if !$known;
    die "storage '$storeid' is in the pool $known, but its daemon has the pool $found; import the right pool there, "
      . "or accept this one with 'pvesm set $storeid --password TOKEN'\n"
      if $found ne $known;
    return $pool;
}

# The total, the available and the used bytes of $pool, for disks with the storage's number of copies. An older daemon knows only
# its raw space. So does one with too few devices for these copies.
sub capacity ( $self, $pool ) {
    my $copies = $self->{scfg}{'volume-mirrors'} // $pool->{space}{default_copies};
    my $room   = first { $_->{copies} == $copies && $_->{size_bytes} } @{ $pool->{space}{room} // [] };
    return @{$pool}{qw(size_bytes free_bytes used_bytes)} if !$room;
    $room = { %{$room}, %{ $room->{degraded} // {} } } if $self->{scfg}{'ringfence-allow-degraded'};
    my $available = $room->{ $self->{scfg}{'volume-thin'} ? 'free_bytes' : 'thick_bytes' };
    return ( $room->{size_bytes}, $available, $room->{size_bytes} - $room->{free_bytes} );
}

# Every request names the pool, so that a daemon without it never says that a disk is gone. An older daemon ignores the name. So
# the pool is compared whenever nothing is found. That also explains a refusal in the words of Proxmox.
sub request ( $self, $method, $path, %options ) {
    my %patience = %options{qw(once_s for_s)};
    $self->pool(%patience) if !Ringfence::Host::pool( $self->{storeid} );
    my $compare = sub () { $self->pool(%patience) };
    my $pool    = Ringfence::Host::pool( $self->{storeid} );
    my $answer  = $self->_ask( $method, $path, %options, pool => $pool, if_absent => $compare );
    $compare->() if ref $answer eq 'ARRAY' ? !@{$answer} : !defined $answer;
    return $answer;
}

sub full_name ( $self, $name ) {
    my $full = "$self->{prefix}.$name";
    die "the volume name '$full' is longer than $NAME_MAX characters; use a shorter name\n" if length $full > $NAME_MAX;
    return $full;
}

# A name that is too long ends with a hash of it instead.
sub shortened ( $self, $name ) {
    my ( $room, $end ) = ( $NAME_MAX - length "$self->{prefix}.", q{.} . substr sha256_hex($name), 0, 12 );
    return length $name <= $room ? $name : substr( $name, 0, $room - length $end ) . $end;
}

sub _call ( $self, $method, $name, $rest = q{}, %options ) {
    return $self->request( $method, '/volumes/' . escape( $self->full_name($name) ) . $rest, %options );
}

sub volume ( $self, $name, %options ) {
    return $self->_call( GET => $name, q{}, %options );
}

# The storage's volumes, as a hash from the name to the volume.
sub volumes ( $self, %options ) {
    my ( $after, %found ) = ("$self->{prefix}.");
    while (1) {
        my @page = @{ $self->request( GET => "/volumes?limit=$PAGE&after=" . escape($after), %options ) };
        for my $volume (@page) {
            my $name = $self->_short_name( $volume->{name} ) // return \%found;
            $found{$name} = $volume;
        }
        last if @page < $PAGE;
        $after = $page[-1]{name};
    }
    return \%found;
}

# The name without the prefix, or undef for a volume of somebody else.
sub _short_name ( $self, $full ) {
    return ( $full =~ /\A\Q$self->{prefix}\E[.]([\w.-]*)\z/ax )[0];
}

sub round_up ( $bytes, $unit ) {
    return $unit * int( ( $bytes + $unit - 1 ) / $unit );
}

# Calls $send with a size and the options of a request. QEMU moves a running guest's disk only to one of exactly the same size.
sub with_size ( $self, $bytes, $send ) {
    my ( $exact, $blocks ) = map { round_up( $bytes, $_ ) } $SECTOR, $BLOCK;
    my $answer = $exact != $blocks && $send->( $exact, accept => [ 'invalid', 'head-too-old', $NEEDS_BLOCKS ] );
    return $answer if $answer;
    $answer = $send->($blocks);
    warn "the daemon takes only multiples of $BLOCK bytes for this disk, so it gets $blocks bytes\n" if $exact != $blocks;
    return $answer;
}

# The arguments for a new volume, with the storage's settings. An older daemon refuses the argument `thin`, even if it is false.
sub new_volume ( $self, $name, $bytes ) {
    my ( $mirrors, $devices, $writes, $thin ) = @{ $self->{scfg} }{qw(volume-mirrors volume-devices volume-writes volume-thin)};
    my ( $checksums, $iops, $mib_per_s ) = @{ $self->{scfg} }{qw(volume-checksums volume-iops volume-rate)};
    return {
        name       => $self->full_name($name),
        size_bytes => 0 + $bytes,
        $thin    ? ( thin   => JSON::true )                  : (),
        $mirrors ? ( shape  => { mirrors => 0 + $mirrors } ) : (),
        $devices ? ( on     => [ split /,/x, $devices ] )    : (),
        $writes  ? ( writes => $writes )                     : (),
        $iops      ? ( iops                  => 0 + $iops )        : (),
        $mib_per_s ? ( rate_bytes_per_second => $mib_per_s << 20 ) : (),
        $self->{scfg}{'ringfence-allow-degraded'} ? ( allow_degraded => JSON::true ) : (),
        defined $checksums ? ( checksums => $checksums ? JSON::true : JSON::false ) : (),
    };
}

sub create ( $self, $name, $bytes, %more ) {
    my $send = sub ( $size, %options ) {
        my %body = ( %{ $self->new_volume( $name, $size ) }, %more );
        delete $body{thin} if !$body{thin};
        $self->request( POST => '/volumes', body => \%body, %options );
    };
    return $self->with_size( $bytes, $send );
}

# A restore deletes a disk and creates it again. The new volume is in no replica group, and the storage's token cannot add it.
# A tenant and an older daemon have no list of groups.
sub warn_if_left_out ( $self, $name ) {
    my $full = $self->full_name($name);
    for my $group ( @{ $self->_ask( GET => '/replicas', once_s => $BRIEFLY_S, accept => [qr/./x] ) // [] } ) {
        warn "the new $name is not replicated; run 'ringfence replica set $group->{name} --add $full'\n"
          if grep { $_ eq $full } @{ $group->{left_out} // [] };
    }
    return;
}

sub grow ( $self, $name, $bytes ) {
    my $volume = $self->volume($name);
    my $send   = sub ( $size, %options ) {
        return $volume if grep { $volume->{size_bytes} == $_ } $size, round_up( $size, $BLOCK );
        return $self->_call( POST => $name, '/grow', body => { growth => { to => 0 + $size } }, %options );
    };
    return $self->with_size( $bytes, $send );
}

sub rename_to ( $self, $name, $new_name ) {
    my @rename = ( POST => $name, '/rename', body => { new_name => $self->full_name($new_name) } );
    return $self->_call( @rename, accept => [$NOT_REPEATED] )
      // ( $self->volume( $name, accept => ['not-found'] ) ? $self->_call(@rename) : $self->volume($new_name) );
}

# Deletes a volume with its snapshots. One request deletes all or nothing. Only its views go before, which hold no data.
sub remove ( $self, $name ) {
    my $volume = $self->volume( $name, accept => ['not-found'] ) // return;
    # The daemon would delete a replica that has left its group, and that may be the only copy.
    die "volume $volume->{name} is a replica of site $volume->{replica_of}, so it stays with its recovery points\n" if $volume->{replica_of};
    die "volume $volume->{name} stays until its protection from deletion is turned off\n" if $volume->{protected};
    # The session of a node that has died lasts for 12 s.
    my $deadline = now() + $LOGOUT_S;
    while ( my @users = @{ $volume->{in_use_by} // [] } ) {
        die "volume $volume->{name} is in use by @users\n" if now() > $deadline;
        sleep $POLL_S;
        $volume = $self->volume($name);
    }
    my $snapshots = $self->request( GET => '/snapshots?volume=' . escape( $volume->{name} ) );
    for my $snapshot ( @{$snapshots} ) {
        my @clones = grep { $_ ne $self->full_name( _view_of($snapshot) ) } @{ $snapshot->{used_by} // [] };
        die "volume $volume->{name} is still read by @clones; try again when each of these clones is filled\n" if @clones;
    }
    $self->_remove_view($_) for @{$snapshots};
    return if $self->_call( DELETE => $name, '?snapshots=true', accept => [ 'not-found', 'head-too-old', $TOO_NEW ] );
    # A server before 0.2.0 lacks that request. Its pool has no replicas.
    die "volume $volume->{name} has a snapshot that is held\n" if grep { $_->{held} } @{$snapshots};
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
sub remove_grant ( $self, $name, $initiator, %options ) {
    return $self->_call( DELETE => $name, '/grants/' . escape($initiator), %options, accept => ['not-found'] );
}

# Removes the grant unless the initiator still uses the volume. The daemon may notice a little later that a QEMU has ended.
sub remove_unused_grant ( $self, $name, $initiator ) {
    my $deadline = now() + $BRIEFLY_S;
    while ( my $volume = $self->volume( $name, accept => ['not-found'], once_s => $BRIEFLY_S ) ) {
        return if $volume->{replica_of};
        my $is_used = grep { lc eq lc $initiator } @{ $volume->{in_use_by} // [] };
        return $self->remove_grant( $name, $initiator, once_s => $BRIEFLY_S ) if !$is_used;
        last if now() > $deadline;
        sleep $POLL_S;
    }
    return;
}

sub remove_grants ( $self, $name ) {
    $self->remove_grant( $name, $_ ) for keys %{ $self->grants($name) };
    return;
}

# Earlier versions of the plugin granted disks to QEMU's default name.
sub close_to_any_qemu ( $self, $name ) {
    $self->remove_grant( $name, $ANY_QEMU ) if $self->grants($name)->{$ANY_QEMU};
    return;
}

# The same for all disks of the storage. It stops after $seconds, and the next call does the rest.
sub close_all_to_any_qemu ( $self, $seconds ) {
    my $deadline = now() + $seconds;
    for my $grant ( @{ $self->{api}->call( GET => "/grants/$ANY_QEMU", once_s => $seconds ) } ) {
        my $name = $self->_short_name( $grant->{volume} ) // next;
        next if $grant->{through} ne $ANY_QEMU || $grant->{access} eq 'none' || $name !~ /\A(?:vm|base|view)-/x;
        $self->_call( DELETE => $name, "/grants/$ANY_QEMU", accept => ['not-found'], once_s => $seconds );
        last if now() > $deadline;
    }
    return;
}

sub snapshot ( $self, $name, $snapshot, %options ) {
    return $self->_call( GET => $name, '/snapshots/' . escape($snapshot), %options );
}

sub read_snapshot ( $self, $name, $snapshot, $offset, $length ) {
    return $self->_call( GET => $name, '/snapshots/' . escape($snapshot) . "/data?offset_bytes=$offset&length_bytes=$length" );
}

# A thin clone of a thick disk can have no snapshot until it is filled. Nor can a thick clone, while a server of the pool runs an
# older version.
sub take_snapshot ( $self, $name, $snapshot, $reserve ) {
    my $body     = { name => $snapshot, volumes => [ $self->full_name($name) ], reserve => $reserve ? JSON::true : JSON::false };
    my $find     = sub () { $self->snapshot( $name, $snapshot, accept => ['not-found'] ) };
    my $send     = sub (@accept) { $self->request( POST => '/snapshots', body => $body, accept => \@accept ) };
    my $take     = sub (@accept) { $send->( @accept, $NOT_REPEATED ) // $find->() // $send->(@accept) };
    my $deadline = now() + $FILLING_S;
    die "$name has a snapshot $snapshot already\n" if $find->();
    while ( ( my $volume = $self->volume($name) )->{origin} ) {
        last if now() > $deadline;
        my $taken = !$volume->{thin} && $take->('head-too-old');
        return $taken if $taken;
        sleep $POLL_S;
    }
    return $take->();
}

sub _on_snapshot ( $self, $action, $name, $snapshot, %options ) {
    my $body = { volumes => [ $self->full_name($name) ], map { $_ => JSON::true } @{ $options{flags} // [] } };
    # A rollback without an undo, and its dry run, first read all data that the snapshot has saved.
    $options{takes_s} = $READING_S if $action eq 'rollback';
    return $self->request( POST => '/snapshots/' . escape($snapshot) . "/$action", %options, body => $body );
}

sub _remove_view ( $self, $snapshot ) {
    return @{ $snapshot->{used_by} // [] } && $self->_call( DELETE => _view_of($snapshot), q{}, accept => ['not-found'] );
}

sub remove_snapshot ( $self, $name, $snapshot ) {
    $self->_remove_view( $self->snapshot( $name, $snapshot, accept => ['not-found'] ) // return );
    return $self->_on_snapshot( delete => $name, $snapshot, accept => [$NOT_REPEATED] )
      // $self->_on_snapshot( delete => $name, $snapshot, accept => ['not-found'] );
}

# Dies if the rollback would be refused. The guest may still run, because Proxmox stops it afterwards. An older daemon cannot
# tell.
sub check_rollback ( $self, $name, $snapshot ) {
    $self->_on_snapshot( rollback => $name, $snapshot, flags => [qw(no_undo dry_run)], accept => [ 'in-use', $TOO_NEW ] );
    return;
}

sub _await_rollback ( $self, $name ) {
    my $moving = now();
    while ( my $rollback = $self->volume($name)->{snapshots}{rollback} ) {
        $moving = now() if !$rollback->{stalled};
        die "the rollback of $name has stalled, and continues when the cause is fixed: $rollback->{stalled}\n"
          if now() > $moving + $STALLED_S;
        sleep $POLL_S;
    }
    return;
}

# The guest must be stopped. All of a node's guests log in with its name, and the daemon refuses a rollback while a name with
# access is logged in. So the grants are removed first, and the next activation gives them again.
sub roll_back ( $self, $name, $snapshot ) {
    $self->remove_grants($name);
    # Proxmox cannot use an undo snapshot, which needs room. An older daemon always takes one.
    my $begin = sub (@accept) { $self->_on_snapshot( rollback => $name, $snapshot, flags => ['no_undo'], accept => [ $TOO_NEW, @accept ] ) };
    # A rollback that a failover has interrupted may have begun. Nobody writes meanwhile, so a second one does no harm.
    my $again = sub () { $self->_await_rollback($name); $begin->() };
    my ($undo) = @{ $begin->($NOT_REPEATED) // $again->() // $self->_on_snapshot( rollback => $name, $snapshot ) };
    $self->_await_rollback($name);
    # Proxmox does not know this snapshot, so nobody would ever delete it.
    return $undo && $self->remove_snapshot( $name, $undo->{name} );
}

sub _clone ( $self, $name, $snapshot, $body, %options ) {
    return $self->_call( POST => $name, '/snapshots/' . escape($snapshot) . '/clone', body => $body, %options );
}

# The daemon would make a thin clone of a thin volume, but the storage's setting decides.
sub _new_clone ( $self, $original, $name, $bytes ) {
    return { $original->{thin} ? ( thin => JSON::false ) : (), %{ $self->new_volume( $name, $bytes ) } };
}

sub clone ( $self, $name, $snapshot, $new_name ) {
    return $self->_clone( $name, $snapshot, { new => $self->_new_clone( $self->volume($name), $new_name, 0 ) } );
}

# Nobody writes to a template, so its snapshot can be taken at the first clone, and needs no room. But a template can grow.
sub clone_template ( $self, $name, $snapshot, $new_name ) {
    $self->take_snapshot( $name, $snapshot, 0 ) if !$self->snapshot( $name, $snapshot, accept => ['not-found'] );
    my $template = $self->volume($name);
    my $new      = $self->_new_clone( $template, $new_name, $template->{size_bytes} );
    return $self->_clone( $name, $snapshot, { new => $new, no_reserve => JSON::true } );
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

# What the node's kernel needs to attach a volume.
sub paths ( $self, $name ) {
    my ( $connection, $protocol ) = ( $self->_call( GET => $name, '/connection' ), $self->{scfg}{attach} );
    my ( $way,        $is_nvme )  = ( $connection->{$protocol}, $protocol eq 'nvme' );
    die "the pool has no NVMe portal; add one, or run 'pvesm set $self->{storeid} --attach iscsi'\n" if !$way;
    my @portals = Ringfence::Portals::for_kernel( $self->{scfg}, $connection );
    my $plain = sub ($text) { ( $text =~ /\A([][\w.:-]+)\z/ax )[0] // die "the node cannot use the address of volume $name\n" };
    return {
        is_nvme => $is_nvme ? 1 : 0,
        portals => [ map { $plain->($_) } @portals ],
        target  => $plain->( $way->{nqn} // $way->{target} ),
        lun     => $plain->( $connection->{iscsi}{lun} ),
        naa     => $plain->( lc $connection->{naa} =~ s/\A0x//xr ),
        serial  => $plain->( $self->volume($name)->{serial} =~ s/[^\w.:-]/_/agrx ),
        $is_nvme ? ( uuid => $plain->( $way->{device} =~ s/\A.*[.]//xr ) ) : (),
    };
}

# Returns the portal, the target and the LUN of a volume. $portal is the one that a guest has in its arguments.
sub address ( $self, $name, $portal = q{} ) {
    return $self->_address_in( $self->_call( GET => $name, '/connection' ), $name, $portal );
}

sub _address_in ( $self, $connection, $name, $portal ) {
    $portal = Ringfence::Portals::for_qemu( $self->{scfg}, $connection, $portal ) // q{};
    my $text  = join q{/}, $portal, @{ $connection->{iscsi} }{qw(target lun)};
    my @parts = $text =~ m{\A([][\w.:-]+)/([\w.:-]+)/(\d+)\z}ax;
    return @parts ? @parts : die "QEMU cannot use the iSCSI address of volume $name\n";
}

# Logs in as QEMU will, and checks that the LUN is this volume. QEMU compares nothing, and the portal could be another pool's.
sub check_lun ( $self, $name, $initiator, $portal = q{} ) {
    my $connection = $self->_call( GET => $name, '/connection' );
    Ringfence::Portals::check_for_qemu( $self->{scfg}, $connection );
    my $url     = 'iscsi://' . join q{/}, $self->_address_in( $connection, $name, $portal );
    my @inquiry = ( 'timeout', $INQUIRY_S, 'iscsi-inq', '-i', $initiator, '-e', 1, '-c', $SERIAL_VPD, $url );
    my ( $succeeded, $text ) = Ringfence::Host::run( \@inquiry, with_errors => 1 );
    # The login may have met a failover. This request waits for its end.
    my $volume = $self->volume($name);
    ( $succeeded, $text ) = Ringfence::Host::run( \@inquiry, with_errors => 1 ) if !$succeeded;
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
      if $serial ne $volume->{serial};
    return;
}

1;
