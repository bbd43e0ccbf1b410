package Ringfence::Api;

# A client of the daemon's HTTP API. It repeats a request across a failover, and each change has an idempotency key.

use v5.36;

use Exporter    qw(import);
use JSON        qw(decode_json encode_json);
use Time::HiRes qw(clock_gettime sleep CLOCK_MONOTONIC);

use Ringfence::Http;

our @EXPORT_OK = qw(escape now random_hex);

# Proxmox ends work that holds a storage's lock after 60 s.
my $PATIENCE_S  = 35;
my $ONE_TRY_S   = 10;
my $PAUSE_S     = 0.5;
my $NO_RESPONSE = 599;
my $VERIFY_PEER = 1;

# HTTP::Tiny also catches the exception with which Proxmox ends a task. So only these texts count as a lost connection.
my $LOST = join q{|}, map { quotemeta } (
    'Could not connect',     'Could not read from',
    'Could not write to',    'Socket closed',
    'Timed out while',       'Unexpected end of stream',
    'SSL connection failed', 'SSL read error',
    'SSL write error',
);

sub now () {
    return clock_gettime(CLOCK_MONOTONIC);
}

sub escape ($text) {
    return $text =~ s/([^\w.:-])/sprintf '%%%02X', ord $1/agerx;
}

sub random_hex ($bytes) {
    open my $source, '<:raw', '/dev/urandom' or die "cannot open /dev/urandom: $!\n";
    read( $source, my $random, $bytes ) == $bytes or die "cannot read /dev/urandom: $!\n";
    close $source;
    return ( unpack( 'H*', $random ) =~ /\A(\w+)\z/x )[0];
}

# %settings: servers, token, and optionally port, and fingerprint or ca_file. The first server is asked first.
sub new ( $class, %settings ) {
    my $ca_file = $settings{ca_file};
    die "cannot read the CA file $ca_file; every node needs it, so put it under /etc/pve\n" if $ca_file && !-r $ca_file;
    return bless { servers => [ map { _server( $_, %settings ) } @{ $settings{servers} } ], token => $settings{token} }, $class;
}

sub _server ( $server, %settings ) {
    my ( $fingerprint, $ca_file ) = @settings{qw(fingerprint ca_file)};
    my $is_plain = !$fingerprint && !$ca_file && $server =~ /\A(?:localhost|127[.][\d.]+|::1)\z/x;
    my $host     = $server =~ /:/x ? "[$server]" : $server;
    my %tls      = $ca_file ? ( SSL_ca_file => $ca_file ) : ();
    if ($fingerprint) {
        # With no trusted CA, only this certificate is accepted.
        %tls = ( SSL_fingerprint => 'sha256$' . $fingerprint =~ tr/://dr, SSL_verify_mode => $VERIFY_PEER, SSL_ca => [] );
    }
    # RFC 6066 allows no address as a server name, and the daemon would warn at every request.
    $tls{SSL_hostname} = q{} if $server =~ /:|\A[\d.]+\z/x;
    # Otherwise the address would be compared in its brackets.
    $tls{SSL_verifycn_name} = $server if $server =~ /:/x;
    my $url = ( $is_plain ? 'http' : 'https' ) . "://$host:" . ( $settings{port} // 3263 );
    return { name => $server, url => $url, tls => \%tls };
}

# The server that is asked next. After a request, it is the one that has answered.
sub server ($self) {
    return $self->{servers}[0]{name};
}

# Asks each server once, until one serves the pool.
sub _try_all ( $self, @request ) {
    my ( $servers, $answer, $error ) = $self->{servers};
    for ( 1 .. @{$servers} ) {
        ( $answer, $error ) = _try( $servers->[0], @request );
        last if !$error || !$error->{is_temporary};
        push @{$servers}, shift @{$servers};
    }
    return ( $answer, $error );
}

# Returns the daemon's answer, or dies with its error. %options:
#   body       the arguments of a change
#   accept     errors for which undef is returned instead: codes, or patterns of messages
#   pool       the UUID of the pool that the request is for
#   if_absent  called if the daemon does not have that pool; it may die with a better message
#   no_key     the change takes no idempotency key
#   once_s     try only once, and wait this long
#   for_s      give up after about this long, instead of waiting out a failover
#   takes_s    the daemon may work for this long before it answers
sub call ( $self, $method, $path, %options ) {
    my %headers = ( authorization => "Bearer $self->{token}" );
    $headers{'idempotency-key'} = random_hex(16) if $method ne 'GET' && !$options{no_key};
    $headers{'ringfence-pool'}  = $options{pool} if $options{pool};
    my %request = ( headers => \%headers );
    if ( $options{body} ) {
        $headers{'content-type'} = 'application/json';
        $request{content} = encode_json( $options{body} );
    }
    my $deadline = now() + ( $options{once_s} ? 0 : $options{for_s} // $options{takes_s} // $PATIENCE_S );
    my ( $answer, $error );
    while (1) {
        ( $answer, $error ) = $self->_try_all( $method, $path, \%request, $options{once_s} // $options{for_s} // $ONE_TRY_S );
        last if !$error || !$error->{is_temporary} || now() >= $deadline;
        sleep $PAUSE_S;
    }
    return $answer if !$error || grep { _is( $error, $_ ) } @{ $options{accept} // [] };
    $options{if_absent}->() if $options{if_absent} && _is( $error, 'pool-absent' );
    my $text = join '; ', grep { defined } @{$error}{qw(message advice)};
    $text =~ s/use[ ]--allow-degraded/run 'pvesm set STORAGE --ringfence-allow-degraded 1'/x;
    die 'ringfence: ' . ( $text =~ s/[[:cntrl:]]+/ /gxr ) . "\n";
}

sub _is ( $error, $wanted ) {
    return ref $wanted ? $error->{message} =~ $wanted : ( $error->{code} // q{} ) eq $wanted;
}

# Returns the answer, or undef and an error.
sub _try ( $server, $method, $path, $request, $timeout_s ) {
    my $http = Ringfence::Http->new(
        agent        => 'ringfence-pve',
        timeout      => $timeout_s,
        max_redirect => 0,
        verify_SSL   => !$server->{tls}{SSL_fingerprint},
        SSL_options  => $server->{tls},
        map { $_ => undef } qw(proxy http_proxy https_proxy),
    );
    my $response = $http->request( $method, "$server->{url}/api/v1$path", $request );
    my ( $status, $content ) = ( $response->{status}, $response->{content} // q{} );
    if ( $status == $NO_RESPONSE ) {
        chomp $content;
        if ( $content =~ /certificate[ ]verify|hostname[ ]verification/x ) {
            my $advice = 'set --ca-file or --fingerprint, and use an address that the certificate lists';
            return ( undef, { message => "the certificate of $server->{url} is not trusted ($content)", advice => $advice } );
        }
        if ( $content =~ /wrong[ ]version[ ]number/x ) {
            my $advice = 'check --port; for a daemon at 127.0.0.1, leave out --ca-file and --fingerprint';
            return ( undef, { message => "$server->{url} does not use TLS", advice => $advice } );
        }
        die "$content\n" if $content !~ /\A(?:$LOST)/x;
        my $advice = 'check that the daemon runs with --http on this address';
        return ( undef, { message => "no answer from $server->{url} ($content)", advice => $advice, is_temporary => 1 } );
    }
    return $content if $response->{success} && ( $response->{headers}{'content-type'} // q{} ) eq 'application/octet-stream';
    my $json = length $content ? eval { decode_json($content) } : {};
    return $json // {} if $response->{success} && ( defined $json || $content =~ /\Anull\s*\z/x );
    my $error = ref $json eq 'HASH' && ref $json->{error} eq 'HASH' ? $json->{error} : undef;
    $error //= { message => "$server->{url} answered with status $status, but not as ringfence does" };
    $error->{is_temporary} = $status =~ /\A50[234]\z/x || ( $error->{code} // q{} ) =~ /\A(?:try-again|standby)\z/x;
    return ( undef, $error );
}

1;
